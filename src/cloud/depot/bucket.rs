//! Archives as objects of a cloud's bucket, uploaded in parts: the memory that
//! an upload takes does not depend on its length.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::path::{Path, PathPart};
use object_store::{Error, GetResult, ObjectStore, ObjectStoreExt as _, WriteMultipart};
use tokio::sync::mpsc;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tokio_util::sync::CancellationToken;

use super::{DepotError, Parcel, Stoppable};
use crate::outbound::Transport;

/// A folder in a bucket.
pub struct Bucket {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) folder: Path,
    place: String,
    transport: Transport,
}

/// Amazon takes parts from 5 MiB, and 10,000 of them.
const PART_BYTES_MIN: u64 = 8 << 20;
const PARTS_MAX: u64 = 9_000;
const INTERRUPTED: &str = "the download was interrupted";
/// Parts on their way at one time, beside the one that is being filled.
const PARTS_IN_FLIGHT: usize = 2;
const PIECE_BYTES: usize = 256 << 10;
const PIECES_WAITING: usize = 4;

impl Bucket {
    pub(super) fn new(
        store: Arc<dyn ObjectStore>,
        folder: Path,
        url: &str,
        transport: Transport,
    ) -> Self {
        let place = match folder.as_ref() {
            "" => format!("{url}/"),
            folder => format!("{url}/{folder}/"),
        };
        Self {
            store,
            folder,
            place,
            transport,
        }
    }

    pub(super) fn place(&self) -> &str {
        &self.place
    }

    pub(super) fn url(&self, name: &str) -> String {
        format!("{}{name}", self.place)
    }

    pub(super) fn path(&self, name: &str) -> Path {
        let parts = name.split('/').map(PathPart::from);
        parts.fold(self.folder.clone(), Path::join)
    }

    /// The inner error says why the stored archive could not be read back.
    pub(super) async fn store(
        &self,
        parcel: Parcel,
        stop: &CancellationToken,
    ) -> Result<Result<(), DepotError>, DepotError> {
        let Parcel {
            name,
            bytes,
            write,
            verify,
        } = parcel;
        self.upload(&name, bytes, write, stop).await?;
        let verified = self.verify(&name, verify, stop).await;
        if let Err(DepotError::Damaged { .. }) = verified {
            // Nobody shall take it for a backup. The schedule knows its name.
            let _ = self.remove(&name).await;
        }
        verified
    }

    async fn upload(
        &self,
        name: &str,
        bytes: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
        stop: &CancellationToken,
    ) -> Result<(), DepotError> {
        let failed = |error| self.failed("upload", name, &error);
        let upload = self.store.put_multipart(&self.path(name)).await;
        let part_bytes = bytes.div_ceil(PARTS_MAX).max(PART_BYTES_MIN);
        let part_bytes = usize::try_from(part_bytes).unwrap_or(usize::MAX);
        let mut upload = WriteMultipart::new_with_chunk_size(upload.map_err(failed)?, part_bytes);
        let (sender, mut pieces) = mpsc::channel(PIECES_WAITING);
        let writing = tokio::task::spawn_blocking(move || {
            let mut output = io::BufWriter::with_capacity(PIECE_BYTES, Pieces(sender));
            write(&mut output).and_then(|()| output.flush())
        });
        let sent = async {
            while let Some(piece) = pieces.recv().await {
                upload
                    .wait_for_capacity(PARTS_IN_FLIGHT)
                    .await
                    .map_err(failed)?;
                upload.put(piece);
            }
            Ok::<(), DepotError>(())
        };
        let sent = tokio::select! {
            sent = sent => sent,
            () = stop.cancelled() => Err(DepotError::Interrupted),
        };
        drop(pieces);
        let written = match (sent, writing.await) {
            (Err(error), _) => Err(error),
            (Ok(()), Ok(Ok(()))) => Ok(()),
            (Ok(()), _) => Err(DepotError::Cloud {
                action: "upload",
                url: self.url(name),
                reason: "failed to create the archive".to_owned(),
            }),
        };
        if let Err(error) = written {
            // An upload that is never completed is no object, but is paid for.
            let _ = upload.abort().await;
            return Err(error);
        }
        upload.finish().await.map(drop).map_err(failed)
    }

    /// The inner error says why the check could not run.
    pub(super) async fn verify(
        &self,
        name: &str,
        verify: impl FnOnce(&mut dyn io::Read) -> Result<(), String> + Send + 'static,
        stop: &CancellationToken,
    ) -> Result<Result<(), DepotError>, DepotError> {
        let found = match self.store.get(&self.path(name)).await {
            Ok(found) => found,
            Err(error @ Error::NotFound { .. }) => {
                return Err(self.failed("read back", name, &error));
            }
            Err(error) => return Ok(Err(self.failed("read back", name, &error))),
        };
        let url = self.url(name);
        match consume(found, verify, stop).await? {
            (Ok(()), _) => Ok(Ok(())),
            (Err(reason), false) => Err(DepotError::Damaged { url, reason }),
            (Err(_), true) => Ok(Err(DepotError::Cloud {
                action: "read back",
                url,
                reason: INTERRUPTED.to_owned(),
            })),
        }
    }

    pub(super) async fn fetch<T: Send + 'static>(
        &self,
        name: &str,
        take: impl FnOnce(&mut dyn io::Read) -> Result<T, String> + Send + 'static,
        stop: &CancellationToken,
    ) -> Result<T, DepotError> {
        let found = self.store.get(&self.path(name)).await;
        let found = found.map_err(|error| self.failed("read back", name, &error))?;
        let (taken, _) = consume(found, take, stop).await?;
        taken.map_err(|reason| DepotError::Cloud {
            action: "fetch",
            url: self.url(name),
            reason,
        })
    }

    pub(super) async fn remove(&self, name: &str) -> Result<(), DepotError> {
        match self.store.delete(&self.path(name)).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("remove", name, &error)),
        }
    }

    pub(super) fn failed(&self, action: &'static str, name: &str, error: &Error) -> DepotError {
        let kind = match error {
            Error::NotFound { .. } => "not found",
            Error::PermissionDenied { .. } => "permission denied",
            Error::Unauthenticated { .. } => "authentication failed",
            _ => "failed",
        };
        DepotError::Cloud {
            action,
            url: self.url(name),
            reason: match self.transport.last_trouble() {
                Some(trouble) => format!("{kind}: {trouble}"),
                None => kind.to_owned(),
            },
        }
    }
}

/// Gives what was stored to `take`; the inner error is what that says.
/// Also returns whether the download broke off.
async fn consume<T: Send + 'static>(
    found: GetResult,
    take: impl FnOnce(&mut dyn io::Read) -> Result<T, String> + Send + 'static,
    stop: &CancellationToken,
) -> Result<(Result<T, String>, bool), DepotError> {
    let broken = CancellationToken::new();
    let breaking = broken.clone();
    // The words of an error may repeat a request.
    let content = found.into_stream().map_err(move |_| {
        breaking.cancel();
        io::Error::other(INTERRUPTED)
    });
    let mut input = Stoppable {
        inner: SyncIoBridge::new(StreamReader::new(content)),
        stop: stop.clone(),
    };
    match tokio::task::spawn_blocking(move || take(&mut input)).await {
        Ok(taken) if !stop.is_cancelled() => Ok((taken, broken.is_cancelled())),
        _ => Err(DepotError::Interrupted),
    }
}

/// Hands what is written to the upload, in pieces; waits while it is behind.
struct Pieces(mpsc::Sender<Bytes>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
