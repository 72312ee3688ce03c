//! A data directory looked at while no server runs on it: for the tools.
//!
//! Holding one keeps servers out. Nothing is created in it but the lock file.

mod reseed;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_node::directory::error::NodeError;
use holdfast_node::directory::identity::{DirectoryIdentity, IdentityError};
use holdfast_node::directory::verdict::VerdictFile;
use holdfast_node::directory::witness_file::WitnessFile;
use holdfast_node::directory::{Directory, LOCK_NAME, SNAPSHOT_FOLDER, WAL_FOLDER};
use holdfast_node::extension::State;
use holdfast_node::monitor::opening::OpeningBoard;
use holdfast_node::recovery::Recovery;
use holdfast_node::settings::Settings;
use holdfast_node::snapshots::Snapshots;
pub(in crate::node) use reseed::finish_reseed;

use crate::disk::{Disk, DiskError, RealDisk};
use crate::node::extension::StoreExtension;
use crate::node::state::tables::Tables;
use crate::peer::Seen;
use crate::snapshot::{SnapshotDirectory, SnapshotError};
use crate::store::{Store, View, overwrite_losses};
use crate::types::{ClusterId, Incarnation, LogIndex, NodeId, SnapshotMeta};
use crate::wal::WalOptions;

/// Whether there is a log in a data directory, which a server may run on.
#[must_use]
pub fn holds_log(path: &Path) -> bool {
    let segments = RealDisk::new().list(&path.join(WAL_FOLDER));
    segments.is_ok_and(|segments| !segments.is_empty())
}

/// A locked data directory.
pub struct DataDirectory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    owner: Option<DirectoryIdentity>,
    _lock: Box<dyn Send + Sync>,
}

/// Why a data directory cannot be looked at.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Not a data directory.
    #[error("{} is not a data directory: it has no {WAL_FOLDER:?} subdirectory", .0.display())]
    NotOne(PathBuf),
    /// A server runs on it.
    #[error("failed to lock data directory: stop the server first")]
    Locked(#[source] DiskError),
    /// It does not say to whom it belongs.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The disk failed.
    #[error("failed to inspect data directory")]
    Disk(#[from] DiskError),
}

impl DataDirectory {
    /// Locks the data directory of a server that is not running.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub fn lock(path: &Path) -> Result<Self, DirectoryError> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        if !disk.exists(&path.join(WAL_FOLDER))? && reseed::unfinished(&*disk, path)?.is_none() {
            return Err(DirectoryError::NotOne(path.to_path_buf()));
        }
        let lock = disk
            .lock(&path.join(LOCK_NAME))
            .map_err(DirectoryError::Locked)?;
        finish_reseed(&*disk, path)?;
        Ok(Self {
            owner: DirectoryIdentity::read(&*disk, path)?,
            disk,
            path: path.to_path_buf(),
            _lock: lock,
        })
    }

    /// The file system it is on.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// The folder of its log.
    #[must_use]
    pub fn wal(&self) -> PathBuf {
        self.path.join(WAL_FOLDER)
    }

    /// The `node_id` it belongs to, as number, with its life; `None`: it does
    /// not say.
    #[must_use]
    pub fn owner(&self) -> Option<(NodeId, Incarnation)> {
        let owner = self.owner.as_ref()?;
        Some((owner.id, owner.incarnation))
    }

    /// Position of the committed membership that excludes it, if it knows one.
    #[must_use]
    pub fn removed_at(&self) -> Option<LogIndex> {
        self.owner.as_ref()?.removed_at
    }

    /// What its newest snapshot covers. Its header and footer are verified; one
    /// without is set aside, as a start of the server would.
    ///
    /// # Errors
    /// The disk failed.
    pub fn newest_snapshot(&self) -> Result<Option<SnapshotMeta>, SnapshotError> {
        let folder = self.path.join(SNAPSHOT_FOLDER);
        if !self.disk.exists(&folder).map_err(SnapshotError::Disk)? {
            return Ok(None);
        }
        let snapshots = SnapshotDirectory::open(Arc::clone(&self.disk), &folder)?;
        Ok(snapshots.newest().map(|info| info.meta))
    }

    /// Its cluster and the state after the whole log, also after what nobody
    /// knows to be committed: that may have been acknowledged. Reads the log as
    /// a start of the server would. Blocks. `None`: there is no log.
    ///
    /// # Errors
    /// As opening a node; damage is not repaired here.
    pub fn state(&self) -> Result<Option<(ClusterId, View)>, NodeError> {
        let loaded = self.load()?;
        Ok(loaded.map(|(recovery, store, _)| (recovery.wal.identity().cluster, store.view())))
    }

    /// Reads snapshot and log as a starting server does, and applies the rest of the log.
    fn load(&self) -> Result<Option<(Recovery, Store, Arc<Snapshots>)>, NodeError> {
        let wal = self.wal();
        let owner = self.owner.as_ref().ok_or_else(|| NodeError::ForeignLog {
            directory: wal.display().to_string(),
        })?;
        if owner.founding {
            // Half a state, which the next server that opens it removes.
            return Ok(None);
        }
        let settings = Settings::default();
        let mut directory = Directory::new(&self.disk, &self.path, owner.clone(), &settings);
        directory.wal = WalOptions {
            prepare_in_background: false,
            ..WalOptions::default()
        };
        let snapshots = Snapshots::open(&directory, None)?;
        // A tool never converts a full snapshot to tables.
        let extension = Arc::new(StoreExtension::new(Tables::new(&snapshots, u64::MAX)));
        let (mut state, progress) = (State::empty(&*extension), OpeningBoard::default());
        let owners = extension.owners(settings, directory);
        let Some(recovery) = owners.loader(&progress).recover(&mut state)? else {
            return Ok(None);
        };
        let mut store = state.machine.store;
        // This also reads all entries: the tools need to know of a lost one before they begin.
        let entries = &recovery.recovered.entries;
        let rest = &entries[entries.partition_point(|it| it.index <= store.applied_index())..];
        overwrite_losses(&mut store, rest).map_err(|error| NodeError::Load(error.to_string()))?;
        Ok(Some((recovery, store, snapshots)))
    }

    /// How many times a server has started on it.
    #[doc(hidden)]
    pub fn starts(&self) -> u64 {
        self.owner.as_ref().map_or(0, |owner| owner.run.number)
    }

    /// Whether the node has found its state to be wrong, and has not replaced it yet.
    #[doc(hidden)]
    #[must_use]
    pub fn has_wrong_state(&self) -> bool {
        self.owner.as_ref().is_some_and(|owner| {
            let verdict = VerdictFile::open(Arc::clone(&self.disk), &self.path, owner.incarnation);
            verdict.doubt().is_some_and(|it| it.needs_replacement())
        })
    }

    /// What its rollback and clone guards remember of the peers.
    #[doc(hidden)]
    pub fn peers_seen(&self) -> BTreeMap<NodeId, Seen> {
        WitnessFile::open(Arc::clone(&self.disk), &self.path)
            .witness()
            .seen()
    }

    /// The configured `node_id` it belongs to.
    #[must_use]
    pub fn node_name(&self) -> Option<&str> {
        self.owner.as_ref().map(|owner| owner.name.as_str())
    }
}

/// The identity that the directory's WAL must carry; differs from its owner after a rename.
#[must_use]
pub fn log_owner(directory: &DataDirectory) -> Option<(NodeId, Incarnation)> {
    directory.owner.as_ref().map(DirectoryIdentity::log_owner)
}

/// The directory's `node_id` before the last rename.
#[must_use]
pub fn former_name(directory: &DataDirectory) -> Option<&str> {
    Some(&directory.owner.as_ref()?.former.as_ref()?.node_id)
}
