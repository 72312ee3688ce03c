//! A state machine that keeps its state on disk.

use std::io;

use crate::machine::StateMachine;

/// A state machine whose state survives a restart, as in redb, RocksDB or SQLite. Open it with
/// [`Node::open_persistent`](crate::Node::open_persistent).
///
/// `apply`, `clear` and `load` write to an open transaction, which [`Self::commit`] ends. The node
/// calls `view` and `digest` only after a commit. A view must not change afterwards, so it is
/// usually a read transaction.
pub trait Persistent: StateMachine {
    /// Atomically stores the changes since the last commit together with [`Batch::records`].
    fn commit(&mut self, batch: &Batch) -> io::Result<()>;

    /// The records that are stored, in any order. They hold the applied index, so the node reads
    /// them once when it opens, and then applies only the commands that the machine lacks.
    fn records(&self) -> io::Result<Vec<(u64, Vec<u8>)>>;

    /// Removes the state, but not the records. The node calls this before `load`.
    ///
    /// Neither needs to be atomic. `load` may commit a large state in pieces, because the node
    /// clears the machine again after a crash.
    fn clear(&mut self) -> io::Result<()>;
}

/// The end of a batch of commands, for [`Persistent::commit`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Batch {
    /// The index of its last entry, or 0 while the node replaces the state.
    pub index: u64,
    /// The node's own records: the applied index and the sessions. Keep each value under its key,
    /// apart from the state, and remove the key for `None`.
    pub records: Vec<(u64, Option<Vec<u8>>)>,
    /// Whether the commit must be durable when it returns. This is rare. A crash may lose any other
    /// commit and those after it, because the node applies their commands again from its log.
    pub must_sync: bool,
}
