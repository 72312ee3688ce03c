//! The application's replicated state.

use std::io;

use crate::exactly_once::Sessions;
use crate::snapshots::content::{SnapshotReader, SnapshotWriter};
use crate::types::{Entry, EntryPayload};

/// The state that a cluster replicates. One thread owns it and applies the committed commands
/// in order. All other threads read immutable views of it.
///
/// It must be deterministic: its state and outputs may depend only on the commands, and not on
/// a clock, a random number or the order of a hash map.
pub trait StateMachine: Send + Sized + 'static {
    /// The state at one log index.
    type View: Send + Sync + 'static;
    /// The result of a command, for the caller that proposed it.
    type Output: Send + 'static;

    /// Set this to `Some(Sessions::new(capacity))` for commands that take effect exactly once.
    const SESSIONS: Option<Sessions<Self::Output>> = None;

    /// Applies a command. After a restart, the node applies those again that the state lacks.
    ///
    /// An error or a panic stops the node, and every other node at the same command. Report an
    /// invalid command in the output instead.
    fn apply(&mut self, command: Command<'_>) -> io::Result<Self::Output>;

    /// Captures the state. The node calls this after each batch of commands, so it must be cheap:
    /// use a persistent data structure for a large state.
    fn view(&self) -> Self::View;

    /// Writes a snapshot, on a background thread. An error of the state machine itself stops the node.
    fn save(view: &Self::View, to: &mut SnapshotWriter<'_>) -> io::Result<()>;

    /// Fills an empty state machine with all that `save` wrote on this node or another.
    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()>;

    /// A hash of the state. Replicas compare theirs every 256 entries, and one that differs from
    /// the majority stops. After its restart it takes a peer's state. The default compares nothing.
    fn digest(&self) -> Option<u128> {
        None
    }
}

/// A committed command.
#[derive(Clone, Copy)]
pub struct Command<'a> {
    index: u64,
    /// `None` if a test has made it.
    entry: Option<&'a Entry>,
    bytes: &'a [u8],
}

impl<'a> Command<'a> {
    /// A command for a test of `apply`.
    pub fn new(index: u64, bytes: &'a [u8]) -> Self {
        let entry = None;
        Self {
            index,
            entry,
            bytes,
        }
    }

    pub(crate) fn of(entry: &'a Entry) -> Option<Self> {
        match &entry.payload {
            EntryPayload::Command(bytes) => Some(Self {
                index: entry.index.0,
                entry: Some(entry),
                bytes,
            }),
            EntryPayload::Noop | EntryPayload::Membership(_) => None,
        }
    }

    /// What the caller proposed.
    pub fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// Its log index. Indexes increase, with gaps for Raft's own entries.
    pub fn index(self) -> u64 {
        self.index
    }
}

/// The entry of a command that the node applies.
pub fn entry_of(command: Command<'_>) -> &Entry {
    command.entry.expect("only the node calls this machine")
}
