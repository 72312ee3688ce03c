//! The data directory: its identity, its free space and its small files.

pub mod error;
pub mod identity;
pub mod renaming;
pub mod reserve;
pub mod sizing;
pub mod space;
pub mod survivors;
pub mod verdict;
pub mod witness_file;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use error::NodeError;
use holdfast_formats::error::chain;
use identity::DirectoryIdentity;
use space::Space;
use survivors::SurvivorsError;
use verdict::VerdictFile;
use witness_file::WitnessFile;

use crate::disk::Disk;
use crate::error::Error;
use crate::lock::Lock;
use crate::settings::{Advice, Settings};
use crate::transport::OwnDurableEnd;
use crate::types::{ClusterId, LogIndex, Membership, Term};
use crate::wal::{Identity, Wal, WalError, WalOptions, reusable_bytes};

pub const LOCK_NAME: &str = "holdfast.lock";
pub const WAL_FOLDER: &str = "wal";
pub const SNAPSHOT_FOLDER: &str = "snapshots";
/// Holds a numbered folder for each state or log that was replaced by another member's.
pub const DIVERGED_FOLDER: &str = "diverged";

/// Keeps other processes out of a data directory until it is dropped.
pub type DirectoryLock = Arc<dyn Send + Sync>;

pub struct Directory {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
    pub identity: DirectoryIdentity,
    pub wal: WalOptions,
    pub space: Space,
    /// The durable term and last index, which handshakes report.
    pub durable: Arc<OwnDurableEnd>,
    pub witness_file: Arc<WitnessFile>,
    pub verdict: VerdictFile,
    pub advice: &'static Advice,
    contents: Mutex<Contents>,
}

/// What the node knows of its directory.
#[derive(Default)]
pub struct Contents {
    /// Set once there is a log.
    pub cluster: Option<ClusterId>,
    /// The directory had an entry or a snapshot when the node opened or created its log.
    pub has_entries: bool,
    /// The index of a committed membership that names this incarnation, from the join; or 0.
    pub member_since: LogIndex,
    /// Why `raft/peers.json` was unusable when the node last read it.
    pub peers_file_error: Option<String>,
    /// A forced membership starts in this term or a later one.
    pub forced_term_min: Term,
}

/// Creates a data directory if necessary, and locks it.
pub fn lock(disk: &dyn Disk, path: &Path) -> Result<DirectoryLock, NodeError> {
    disk.create_dir_all(path).map_err(NodeError::Directory)?;
    let lock = (disk.lock(&path.join(LOCK_NAME))).map_err(NodeError::Locked)?;
    // Recovery runbooks write `raft/peers.json` without creating the folder.
    (disk.create_dir_all(&path.join(survivors::FOLDER))).map_err(NodeError::Directory)?;
    Ok(lock.into())
}

impl Directory {
    /// Writes nothing.
    pub fn new(
        disk: &Arc<dyn Disk>,
        path: &Path,
        identity: DirectoryIdentity,
        settings: &Settings,
    ) -> Self {
        let longest = sizing::for_volume(settings.wal.segment_bytes, disk.volume_bytes(path));
        Self {
            disk: Arc::clone(disk),
            path: path.to_owned(),
            contents: Mutex::new(Contents {
                member_since: identity.member_since,
                ..Contents::default()
            }),
            verdict: VerdictFile::open(Arc::clone(disk), path, identity.incarnation),
            identity,
            wal: sizing::initial(settings.wal),
            space: Space::new(longest),
            durable: Arc::default(),
            witness_file: Arc::new(WitnessFile::open(Arc::clone(disk), path)),
            advice: settings.advice,
        }
    }

    pub fn wal_path(&self) -> PathBuf {
        self.path.join(WAL_FOLDER)
    }

    pub fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.locked()
    }

    pub fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes(&self.path).ok()
    }

    /// Measures the disk, and returns whether it is too full for a snapshot of `bytes`.
    pub fn measure(&self, bytes: u64) -> bool {
        let reusable = reusable_bytes(&*self.disk, &self.wal_path());
        self.space.update(self.free_bytes(), reusable, bytes)
    }

    /// Creates the log of a joiner, or with the `first` membership that of a new cluster. Blocks.
    pub fn create_log(
        &self,
        cluster: ClusterId,
        first: Option<Membership>,
    ) -> Result<(), WalError> {
        let (node, incarnation) = self.identity.log_owner();
        let owner = Identity {
            cluster,
            node,
            incarnation,
        };
        let wal = Wal::create(Arc::clone(&self.disk), &self.wal_path(), owner, self.wal)?;
        self.initialize_log(wal, first)
    }

    /// Completes [`Self::create_log`] for a log that is still empty.
    pub fn initialize_log(&self, mut wal: Wal, first: Option<Membership>) -> Result<(), WalError> {
        assert!(!self.contents().has_entries);
        let has_entries = first.is_some();
        if let Some(membership) = first {
            wal.append(&[crate::raft::bootstrap(membership)])?;
        }
        wal.mark_idle()?;
        let mut contents = self.contents();
        (contents.cluster, contents.has_entries) = (Some(wal.identity().cluster), has_entries);
        Ok(())
    }

    /// Durably sets [`Contents::member_since`].
    pub fn mark_joined(&self, index: LogIndex) -> Result<(), Error> {
        (self.identity.mark_joined(&*self.disk, &self.path, index)).map_err(Error::failed)?;
        self.contents().member_since = index;
        Ok(())
    }

    /// Refuses another node's log.
    pub fn check_owner(&self, owner: Identity) -> Result<(), NodeError> {
        if (owner.node, owner.incarnation) == self.identity.log_owner() {
            return Ok(());
        }
        let directory = self.wal_path().display().to_string();
        Err(NodeError::ForeignLog { directory })
    }

    /// Records the result of reading `raft/peers.json`, and adds the remedy to an error.
    pub fn note_peers_file<T>(&self, read: Result<T, SurvivorsError>) -> Result<T, Error> {
        let read = read.map_err(|error| {
            format!(
                "{}. Correct {}, or delete it to keep the current membership, then {}",
                chain(&error),
                survivors::operators_file(&self.path).display(),
                self.advice.peers_file
            )
        });
        self.contents().peers_file_error = read.as_ref().err().cloned();
        read.map_err(Error::Refused)
    }

    pub fn unrepairable(&self, reason: impl std::fmt::Display) -> NodeError {
        NodeError::Unrepairable(format!("{reason}. {}", self.advice.unrepairable))
    }
}
