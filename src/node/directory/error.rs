//! Why a data directory does not open.

use super::identity::IdentityError;
use crate::disk::DiskError;
use crate::snapshot::SnapshotError;
use crate::types::LogIndex;
use crate::wal::WalError;

/// Why a node could not open its data directory.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Another process uses the directory.
    #[error("failed to lock data directory")]
    Locked(#[source] DiskError),
    /// Creating folders failed.
    #[error("failed to prepare data directory")]
    Directory(#[source] DiskError),
    /// `node.json` is invalid, or names another node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log belongs to another node than `node.json` names.
    #[error("the log in {directory} belongs to another data directory: was it copied?")]
    ForeignLog {
        /// The log's folder.
        directory: String,
    },
    /// A snapshot belongs to another cluster than the log.
    #[error(
        "the snapshot {file} belongs to another cluster than the log: move it out of the data \
         directory"
    )]
    ForeignSnapshot {
        /// Its path.
        file: String,
    },
    /// A snapshot ends in another entry than the log has committed at that index.
    #[error(
        "the snapshot at index {0} contradicts what the log has committed: if it was copied \
         here, move it out of the data directory"
    )]
    ContradictingSnapshot(LogIndex),
    /// The log is corrupt, or the disk failed.
    #[error("failed to open log")]
    Log(#[source] WalError),
    /// The snapshot folder is unusable.
    #[error("failed to open snapshots")]
    Snapshots(#[source] SnapshotError),
    /// The state could not be loaded.
    #[error("failed to recover the state: {0}")]
    Load(String),
    /// The log lacks entries that no snapshot covers.
    #[error(
        "the log begins at index {first} and no readable snapshot reaches it (corrupt: {broken}): \
         remove this node from the cluster and let it join with an empty directory"
    )]
    Gap {
        /// The first index of the log.
        first: LogIndex,
        /// What is wrong with the snapshot that should cover them.
        broken: String,
    },
    /// The extent of the corruption is unknown, or there is no peer. Holds reason and remedy.
    #[error("the data directory is damaged beyond repair from peers: {0}")]
    Unrepairable(String),
    /// No server in `raft/peers.json` has this committed entry.
    #[error(
        "entry {0} was committed, is lost on this node, and none of the servers that \
         raft/peers.json names has it: this node cannot be one of them"
    )]
    NoSurvivorHas(LogIndex),
    /// The log ends before its commit index.
    #[error(
        "the log ends at index {last}, but {commit} was committed: acknowledged entries are lost; \
         remove this node from the cluster and let it join with an empty directory"
    )]
    LostTail {
        /// The last index of the log.
        last: LogIndex,
        /// The durable commit index.
        commit: LogIndex,
    },
}

/// Whether peers may be able to repair a directory that fails to open with `error`.
pub fn is_corruption(error: &NodeError) -> bool {
    use NodeError::{Gap, Log};
    matches!(error, Log(WalError::Damaged(_)) | Gap { .. })
}
