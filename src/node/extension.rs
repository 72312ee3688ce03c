//! What a state machine needs beyond [`StateMachine`] if it keeps its state in files of its own:
//! incremental checkpoints, merges, and the repair of those files.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::board::Published;
use crate::events::{Output, Update};
use crate::machine::{Command, StateMachine};
use crate::membership::policy::Policy;
use crate::session::Session;
use crate::snapshot::{SnapshotError, SnapshotInfo, Usage};
use crate::snapshots::Snapshots;
use crate::snapshots::content::{self, Target};
use crate::types::{Entry, EntryPayload, LogIndex, Millis, NodeId, SnapshotMeta};

/// The defaults suit a state in memory.
#[expect(unused_variables, reason = "the defaults ignore their arguments")]
pub trait Extension<M: StateMachine>: Send + Sync {
    /// An empty state machine.
    fn machine(&self) -> M;

    /// Called at each start of Raft.
    fn start(&self, session: &Arc<Session<M>>) -> Workers;

    /// Passes over an entry that holds no command.
    fn skip(&self, machine: &mut M, entry: &Entry) -> io::Result<()> {
        Ok(())
    }

    /// Runs after a batch of entries, before readers see it.
    fn end_batch(&self, machine: &mut M) -> io::Result<()> {
        Ok(())
    }

    /// Drops a view that `machine` has replaced. `is_rebuilt`: the two share little memory.
    fn retire(&self, old: Arc<M::View>, machine: &M, is_rebuilt: bool) {}

    fn shape(&self, machine: &M) -> Shape {
        Shape::default()
    }

    /// With `None`, the node goes by its newest snapshot.
    fn footprint(&self, view: &M::View) -> Option<Footprint> {
        None
    }

    /// Whether a follower should drop new entries until a checkpoint has freed memory.
    fn has_backlog(&self, view: &M::View) -> bool {
        false
    }

    /// The longest time for which a client's read of the state machine's files has made no progress.
    fn read_wait(&self) -> Duration {
        Duration::ZERO
    }

    /// An entry that changes nothing. Compaction proposes it to get an index for a new snapshot.
    fn empty_entry(&self) -> EntryPayload {
        EntryPayload::Noop
    }

    /// Runs before the apply thread captures a view for a snapshot.
    fn before_snapshot(&self, machine: &mut M) {}

    /// Runs on the snapshotter. The update tells the state machine what is now in files.
    fn write_snapshot(&self, view: &M::View, target: &Target) -> io::Result<Option<Update<M>>> {
        content::write(target, |to| M::save(view, to)).map(|()| None)
    }

    /// Merges about `bytes` of files, on the snapshotter.
    fn merge(&self, bytes: u64) -> (Merging, Option<Update<M>>) {
        (Merging::Pause(Duration::from_secs(3600)), None)
    }

    /// Runs before a received snapshot gets its final name.
    fn before_install(&self, info: &SnapshotInfo) -> Result<(), SnapshotError> {
        Ok(())
    }

    /// Applies entries during recovery, and calls `count` for each.
    fn replay(&self, state: &mut State<M>, entries: &[Entry], count: &dyn Fn()) -> io::Result<()> {
        (entries.iter()).try_for_each(|entry| state.apply(self, entry).map(|_| count()))
    }

    /// Whether its files are corrupt. An entry that fails then waits for the [`Healer`].
    fn is_damaged(&self, machine: &M) -> bool {
        false
    }

    /// Applies `entries` to a damaged state, if they overwrite what it has lost.
    fn replay_over_damage(&self, state: &mut State<M>, entries: &[Entry]) -> bool {
        false
    }

    /// Empties a damaged state if a snapshot from `base` on can replace it, and returns whether.
    fn fall_back(&self, state: &mut State<M>, base: LogIndex) -> Result<bool, String> {
        Ok(false)
    }

    /// What is readable of the quarantined snapshots.
    fn remnant(&self) -> Option<State<M>> {
        None
    }

    /// Responds to a peer's healer while this node repairs its log, and its own healer is stopped.
    fn respond(&self, view: &M::View, request: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// The application's part of a session.
pub struct Workers {
    pub policy: Box<dyn Policy>,
    pub healer: Option<Box<dyn Healer>>,
    /// Runs on the upkeep thread after each measurement of the disk.
    pub upkeep: Box<dyn FnMut() + Send>,
}

/// Repairs a state machine's files, on a thread of its own.
pub trait Healer: Send {
    /// Handles a peer's application message.
    fn receive(&mut self, from: NodeId, message: &[u8]);
    /// Does a bounded piece of work.
    fn step(&mut self, now: Millis) -> Need;
}

/// What a healer needs after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    Pause,
    Step,
    /// Raft must restart, so that a snapshot replaces the state. The log begins after this index.
    Reload(LogIndex),
}

/// What the snapshotter does after a step of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merging {
    Pause(Duration),
    Continue,
    /// Continues even if a snapshot is due.
    CatchUp,
}

/// What the schedules of snapshots and digests depend on.
#[derive(Clone, Copy, Default)]
pub struct Shape {
    /// Its snapshots write only the changes.
    pub is_incremental: bool,
    /// The next snapshot will be of that kind.
    pub wants_incremental: bool,
    /// How many commands have replaced the whole state.
    pub generation: u64,
    /// The last command that asked the replicas to compare their digests.
    pub compared_at: LogIndex,
}

/// What a state needs on the disk.
#[derive(Default)]
pub struct Footprint {
    pub bytes: u64,
    /// The size of a second state that commands are building beside it.
    pub staged_bytes: u64,
    pub records: u64,
    /// What the next checkpoint of an incremental state writes.
    pub unsaved_bytes: Option<u64>,
    pub usage: Option<Usage>,
}

/// A state machine, with the index, term and membership that it has applied.
pub struct State<M> {
    pub machine: M,
    pub meta: SnapshotMeta,
}

impl<M: StateMachine> State<M> {
    pub fn empty(extension: &dyn Extension<M>) -> Self {
        let (machine, meta) = (extension.machine(), SnapshotMeta::default());
        Self { machine, meta }
    }

    /// Calls `count` for each record. See [`content::corruption`] for the errors.
    pub fn load(
        extension: &dyn Extension<M>,
        snapshots: &Snapshots,
        info: &SnapshotInfo,
        count: &(dyn Fn() + Sync),
    ) -> io::Result<Self> {
        let (mut machine, meta) = (extension.machine(), info.meta.clone());
        content::read(snapshots, info, count, |from| machine.load(from))?;
        Ok(Self { machine, meta })
    }

    pub fn apply<E>(&mut self, extension: &E, entry: &Entry) -> io::Result<Output<M>>
    where
        E: Extension<M> + ?Sized,
    {
        assert_eq!(entry.index, self.meta.index.next());
        assert!(self.meta.term <= entry.term);
        let output = match Command::of(entry) {
            Some(command) => Some(self.machine.apply(command)?),
            None => extension.skip(&mut self.machine, entry).map(|()| None)?,
        };
        (self.meta.index, self.meta.term) = (entry.index, entry.term);
        if let EntryPayload::Membership(membership) = &entry.payload {
            (self.meta.membership, self.meta.membership_index) = (membership.clone(), entry.index);
        }
        Ok(output)
    }

    pub fn capture(&self) -> Published<M> {
        let (meta, view) = (self.meta.clone(), Arc::new(self.machine.view()));
        Published { meta, view }
    }
}
