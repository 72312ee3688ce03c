//! An uploaded archive on its way to a file: see [`Scratch`] for where that is.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use tokio::io::AsyncWriteExt;

use super::body::{Body, ReadError, within};
use crate::vault::{Scratch, ScratchError};

/// Takes archives that arrive.
#[derive(Default)]
pub struct Spool(Arc<Scratch>);

impl Spool {
    /// Into files of `scratch`.
    #[must_use]
    pub fn over(scratch: Arc<Scratch>) -> Self {
        Self(scratch)
    }

    /// Where its files lie.
    pub(super) fn scratch(&self) -> &Scratch {
        &self.0
    }

    /// Writes a body of any length to a file and returns that, rewound. Each
    /// piece must arrive within `pause_max`.
    ///
    /// # Errors
    /// The disk is full or failed, or the body broke off or was too slow.
    pub async fn take(&self, mut body: Body, pause_max: Duration) -> Result<File, ReadError> {
        use hyper::body::Body as _;
        let file = self.0.file(body.size_hint().lower())?;
        let mut file = tokio::fs::File::from_std(file);
        self.append(&mut file, &mut body, pause_max).await?;
        file.flush().await.map_err(ReadError::Spool)?;
        let mut file = file.into_std().await;
        file.seek(SeekFrom::Start(0)).map_err(ReadError::Spool)?;
        Ok(file)
    }

    /// Writes a body where the file stands; the caller has looked whether there is
    /// room for what is announced. Some of it may still be under way until the file
    /// is flushed, also after an error.
    ///
    /// # Errors
    /// As of [`Spool::take`].
    pub(super) async fn append(
        &self,
        file: &mut tokio::fs::File,
        body: &mut Body,
        pause_max: Duration,
    ) -> Result<(), ReadError> {
        use hyper::body::Body as _;
        let mut unmeasured = 0;
        while let Some(frame) = within(pause_max, body.frame()).await? {
            let frame = frame.map_err(|error| ReadError::Broken(error.to_string()))?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            unmeasured += data.len() as u64;
            if Scratch::UNMEASURED_BYTES_MAX < unmeasured {
                let bytes = data.len() as u64 + body.size_hint().lower();
                self.0.check_room(bytes)?;
                unmeasured = 0;
            }
            file.write_all(&data).await.map_err(ReadError::Spool)?;
        }
        Ok(())
    }
}

impl From<ScratchError> for ReadError {
    fn from(error: ScratchError) -> Self {
        match error {
            ScratchError::File(error) => Self::Spool(error),
            ScratchError::NoRoom {
                bytes,
                free,
                reserve,
            } => Self::NoRoom {
                bytes,
                free,
                reserve,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::http::body::full;

    const PAUSE_MAX: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn archive_is_taken_whole() {
        let spool = Spool::default();
        let mut file = spool.take(full("archive"), PAUSE_MAX).await.unwrap();
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();
        assert_eq!(text, "archive");
    }

    #[tokio::test]
    async fn archive_that_the_disk_has_no_room_for_is_refused_with_the_numbers() {
        let data = tempfile::tempdir().unwrap();
        let spool = Spool::over(Arc::new(Scratch::within(data.path(), || u64::MAX)));
        let refused = spool.take(full("archive"), PAUSE_MAX).await.unwrap_err();
        let text = refused.to_string();
        let start = "not enough space: 7 bytes are needed for the archive, ";
        assert!(text.starts_with(start), "{text}");
    }
}
