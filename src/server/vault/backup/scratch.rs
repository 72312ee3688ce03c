//! Files for what is too large for memory: archives that arrive, and what is
//! loaded of one. They have no names, so nothing is left of them however the
//! process ends, and lie on the disk of the data directory, since `/tmp` may be
//! memory. Values in them are as the barrier encrypted them; names of entries
//! and members are not.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;

/// A folder for files without a name.
pub struct Scratch {
    folder: PathBuf,
    reserve_bytes: Reserve,
}

/// Bytes that must stay free on the disk.
type Reserve = Box<dyn Fn() -> u64 + Send + Sync>;

/// In the data directory.
const FOLDER: &str = "uploads";

/// Why there is no file.
#[derive(Debug, thiserror::Error)]
pub enum ScratchError {
    /// The disk failed.
    #[error("temporary file: {0}")]
    File(#[source] io::Error),
    /// The disk is too full.
    #[error(
        "not enough space: {bytes} bytes are needed, {free} are free on the disk, and {reserve} \
         must stay free"
    )]
    NoRoom {
        /// To be written.
        bytes: u64,
        /// On the file system of the folder.
        free: u64,
        /// For everything else on it.
        reserve: u64,
    },
}

impl Scratch {
    /// How much may be written before the disk is looked at again: others write,
    /// too, and not every length is known.
    pub const UNMEASURED_BYTES_MAX: u64 = 64 << 20;

    /// A folder of a data directory that this process alone uses. What a crash
    /// left in it is removed. `reserve_bytes` tells how much must stay free there:
    /// no such file may keep the node from writing.
    #[must_use]
    pub fn within(
        data_directory: &Path,
        reserve_bytes: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Self {
        let folder = data_directory.join(FOLDER);
        match fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let folder = folder.display();
                tracing::warn!(%error, %folder, "failed to remove leftover uploads");
            }
            _ => {}
        }
        Self {
            folder,
            reserve_bytes: Box::new(reserve_bytes),
        }
    }

    /// A new file, if there is room for so many bytes.
    ///
    /// # Errors
    /// See [`ScratchError`].
    pub fn file(&self, bytes: u64) -> Result<File, ScratchError> {
        let file = self.nameless_file().map_err(ScratchError::File)?;
        self.check_room(bytes)?;
        Ok(file)
    }

    /// Everything that `input` gives, rewound. Blocks.
    ///
    /// # Errors
    /// See [`ScratchError`]; `File` also if `input` breaks off.
    pub fn keep(&self, mut input: &mut dyn Read) -> Result<File, ScratchError> {
        // A small file must not need the room of a large one.
        let (mut file, mut bytes) = (self.file(0)?, 1 << 20);
        loop {
            self.check_room(bytes)?;
            let mut piece = (&mut input).take(bytes);
            let copied = io::copy(&mut piece, &mut file).map_err(ScratchError::File)?;
            if copied == 0 {
                file.rewind().map_err(ScratchError::File)?;
                return Ok(file);
            }
            bytes = (bytes + copied).min(Self::UNMEASURED_BYTES_MAX);
        }
    }

    /// Whether so many bytes more can come.
    ///
    /// # Errors
    /// See [`ScratchError`].
    pub fn check_room(&self, bytes: u64) -> Result<(), ScratchError> {
        let disk = statvfs(&self.folder).map_err(|error| ScratchError::File(error.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let reserve = (self.reserve_bytes)();
        if free < bytes.saturating_add(reserve) {
            return Err(ScratchError::NoRoom {
                bytes,
                free,
                reserve,
            });
        }
        Ok(())
    }

    fn nameless_file(&self) -> io::Result<File> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.folder)?;
        let path = self
            .folder
            .join(format!("holdfast-{}", uuid::Uuid::new_v4()));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(&path)?;
        fs::remove_file(&path)?;
        Ok(file)
    }
}

/// The system's folder for temporary files, for a server without a data
/// directory.
impl Default for Scratch {
    fn default() -> Self {
        Self {
            folder: std::env::temp_dir(),
            reserve_bytes: Box::new(|| 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn file_lies_in_the_data_directory_without_a_name() {
        let data = tempfile::tempdir().unwrap();
        let folder = data.path().join(FOLDER);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("holdfast-left"), "by a crash").unwrap();
        let scratch = Scratch::within(data.path(), || 0);
        assert!(!folder.exists());

        let mut file = scratch.keep(&mut &b"archive"[..]).unwrap();
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();
        assert_eq!(text, "archive");
        let mode = |metadata: fs::Metadata| metadata.permissions().mode() & 0o777;
        assert_eq!(mode(file.metadata().unwrap()), 0o600);
        assert_eq!(mode(fs::metadata(&folder).unwrap()), 0o700);
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
    }

    #[test]
    fn small_file_needs_little_room() {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().to_owned();
        let free = move || statvfs(&path).map(|it| it.f_bavail * it.f_frsize).unwrap();
        let scratch = Scratch::within(data.path(), move || free().saturating_sub(32 << 20));
        scratch.keep(&mut &b"archive"[..]).unwrap();
    }

    #[test]
    fn file_that_the_disk_has_no_room_for_is_refused_with_the_numbers() {
        let data = tempfile::tempdir().unwrap();
        let scratch = Scratch::within(data.path(), || u64::MAX);
        let refused = scratch.file(7).unwrap_err().to_string();
        assert!(
            refused.starts_with("not enough space: 7 bytes"),
            "{refused}"
        );
    }
}
