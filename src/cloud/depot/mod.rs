//! Where automated snapshots are kept: a folder of this machine, or a bucket of
//! a cloud. What is stored was written, read back and verified.
//!
//! Never here: when a snapshot is taken, its name, how many are kept (`vault`).
//! No text that leaves this module holds a credential, and none quotes what a
//! cloud answered: their errors repeat requests, tokens included.

mod bucket;
mod clouds;
mod destination;
mod folder;
mod identities;
mod objects;

use std::io::{self, Read, Write};

use tokio_util::sync::CancellationToken;

use bucket::Bucket;
use folder::Folder;

pub use clouds::Credentials;
pub use destination::{AwsS3, AzureBlob, Destination, GoogleGcs, Local, Place};
pub use objects::{Found, Objects, Presence, Probe};

/// An archive on its way.
pub struct Parcel {
    /// Of the file or object: letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// Its exact length.
    pub bytes: u64,
    /// Writes it; blocks.
    pub write: Writer,
    /// Reads what was stored to its end, and says what is wrong with it; blocks.
    pub verify: Verifier,
}

/// Writes an archive.
pub type Writer = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Reads an archive, and says what is wrong with it.
pub type Verifier = Box<dyn FnOnce(&mut dyn Read) -> Result<(), String> + Send>;

/// Why an archive was not stored or not removed.
#[derive(Debug, thiserror::Error)]
pub enum DepotError {
    /// The destination or the credentials make no sense.
    #[error("{0}")]
    Settings(String),
    /// `local_max_space`.
    #[error(
        "not enough space: the snapshot has {bytes} bytes, {used} of local_max_space={max} are in use"
    )]
    Allowance {
        /// Of the new one.
        bytes: u64,
        /// Of those that are there.
        used: u64,
        /// All together.
        max: u64,
    },
    /// The disk.
    #[error(
        "not enough space: the snapshot has {bytes} bytes, {free} are free on the disk, \
         and {reserve} must stay free"
    )]
    DiskFull {
        /// Of the new one.
        bytes: u64,
        /// On the file system of the folder.
        free: u64,
        /// For everything else on it.
        reserve: u64,
    },
    /// A file cannot be written, read or removed.
    #[error("{action} {path}: {source}")]
    File {
        /// What was tried.
        action: &'static str,
        /// Where.
        path: String,
        /// The system's words.
        source: io::Error,
    },
    /// A cloud refused, or could not be reached.
    #[error("{action} {url}: {reason}")]
    Cloud {
        /// What was tried.
        action: &'static str,
        /// Which object.
        url: String,
        /// Status and code of the answer, or what broke.
        reason: String,
    },
    /// It was read back and is not what was written.
    #[error("verify {url}: {reason}")]
    Damaged {
        /// Which file or object.
        url: String,
        /// What is wrong.
        reason: String,
    },
    /// Somebody else's turn, or the node is being sealed.
    #[error("interrupted")]
    Interrupted,
}

/// A destination that can be used.
pub enum Depot {
    /// `local`.
    Folder(Folder),
    /// The clouds.
    Bucket(Bucket),
}

impl Depot {
    /// Prepares a client; asks nobody yet.
    ///
    /// # Errors
    /// `Settings`.
    pub fn open(destination: &Destination, credentials: &Credentials) -> Result<Self, DepotError> {
        match &destination.place {
            Place::Local(local) => Ok(Self::Folder(Folder::new(destination, local))),
            _ => clouds::open(destination, credentials).map(Self::Bucket),
        }
    }

    /// What the URLs of all archives here begin with; their names follow.
    #[must_use]
    pub fn place(&self) -> String {
        match self {
            Self::Folder(folder) => folder.place(),
            Self::Bucket(bucket) => bucket.place().to_owned(),
        }
    }

    /// Writes an archive, reads it back and verifies it. What failed is removed
    /// again, if that is possible. Ends early when `stop` is cancelled.
    ///
    /// # Errors
    /// See [`DepotError`].
    pub async fn store(&self, parcel: Parcel, stop: &CancellationToken) -> Result<(), DepotError> {
        match self {
            Self::Folder(folder) => folder.store(parcel, stop).await,
            Self::Bucket(bucket) => bucket.store(parcel, stop).await.flatten(),
        }
    }

    /// Gives a stored archive to `take`, which reads it to its end and blocks.
    /// Not for folders: only the machine that has one can read it. Ends early
    /// when `stop` is cancelled.
    ///
    /// # Errors
    /// `Cloud`, also for what `take` says; `Settings` for a folder.
    pub async fn fetch<T: Send + 'static>(
        &self,
        name: &str,
        take: impl FnOnce(&mut dyn Read) -> Result<T, String> + Send + 'static,
        stop: &CancellationToken,
    ) -> Result<T, DepotError> {
        match self {
            Self::Folder(_) => Err(DepotError::Settings(
                "cannot load a snapshot from storage_type=local".to_owned(),
            )),
            Self::Bucket(bucket) => bucket.fetch(name, take, stop).await,
        }
    }

    /// Removes an archive, or what is left of one; none is fine.
    ///
    /// # Errors
    /// `File`, `Cloud`.
    pub async fn remove(&self, name: &str) -> Result<(), DepotError> {
        match self {
            Self::Folder(folder) => folder.remove(name).await,
            Self::Bucket(bucket) => bucket.remove(name).await,
        }
    }

    /// Removes what a writer that was killed left of an archive that never got
    /// its name. In a cloud an upload that was not completed is no object.
    pub async fn sweep(&self, name: &str) {
        if let Self::Folder(folder) = self {
            folder.sweep(name).await;
        }
    }
}

/// Passes bytes on until it is told to stop.
struct Stoppable<T> {
    inner: T,
    stop: CancellationToken,
}

impl<T> Stoppable<T> {
    fn go_on(&self) -> io::Result<()> {
        if self.stop.is_cancelled() {
            return Err(io::Error::other("interrupted"));
        }
        Ok(())
    }
}

impl<T: Read> Read for Stoppable<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.go_on()?;
        self.inner.read(buffer)
    }
}

impl<T: Write> Write for Stoppable<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.go_on()?;
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests;
