//! What a state machine needs beyond [`StateMachine`] if it keeps its state in files of its own:
//! incremental checkpoints, merges, and the repair of those files.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::board::Published;
use crate::directory::Directory;
use crate::events::{Output, Update};
use crate::machine::{Command, StateMachine};
use crate::membership::policy::Policy;
use crate::session::Session;
use crate::snapshot::{SnapshotError, SnapshotInfo, Usage};
use crate::snapshots::Snapshots;
use crate::snapshots::content::{self, SnapshotReader, Target};
use crate::types::{Entry, EntryPayload, LogIndex, Millis, NodeId, SnapshotMeta};

/// The defaults suit a state in memory.
#[expect(unused_variables, reason = "the defaults ignore their arguments")]
pub trait Extension<M: StateMachine>: Send + Sync {
    /// An empty state machine. The node never asks for a persistent one.
    fn machine(&self) -> M;

    /// Whether the machine keeps its state across restarts. It then has a single instance, which the
    /// node clears and fills in place.
    fn is_persistent(&self) -> bool {
        false
    }

    /// The state that recovery begins with.
    fn open(&self, directory: &Directory) -> io::Result<State<M>> {
        let (machine, meta) = (self.machine(), SnapshotMeta::default());
        Ok(State { machine, meta })
    }

    /// Runs before a view or a digest is taken of the state.
    fn commit(&self, state: &mut State<M>, must_sync: bool) -> io::Result<()> {
        Ok(())
    }

    /// Empties a persistent machine.
    fn clear(&self, state: &mut State<M>) -> io::Result<()> {
        unreachable!("the node replaces a machine in memory")
    }

    /// Whether a new command would wait too long behind `backlog` entries.
    fn is_overloaded(&self, backlog: u64) -> bool {
        false
    }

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
        (entries.iter()).try_for_each(|entry| state.apply(self, entry).map(|_| count()))?;
        self.commit(state, false)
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

/// What the schedules of batches, snapshots and digests depend on.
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
    /// The commands since the last commit have taken so long that their replies should leave.
    pub is_batch_full: bool,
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

    /// Drops a state that recovery will build again. A persistent one stays as it was committed.
    pub fn forget(&mut self, extension: &dyn Extension<M>) {
        if !extension.is_persistent() {
            *self = Self::empty(extension);
        }
    }

    /// Empties any state.
    pub fn clear(&mut self, extension: &dyn Extension<M>) -> io::Result<()> {
        self.forget(extension);
        self.meta = SnapshotMeta::default();
        match extension.is_persistent() {
            true => extension.clear(self),
            false => Ok(()),
        }
    }

    /// Replaces the state, and calls `count` for each record. A corrupt file changes nothing. See
    /// [`content::corruption`] for the errors.
    pub fn load(
        &mut self,
        extension: &dyn Extension<M>,
        snapshots: &Snapshots,
        info: &SnapshotInfo,
        count: &(dyn Fn() + Sync),
    ) -> io::Result<()> {
        let fill = |it: &mut M| content::read(snapshots, info, count, |from| it.load(from));
        if extension.is_persistent() {
            let skip = |from: &mut SnapshotReader| io::copy(from, &mut io::sink()).map(drop);
            content::read(snapshots, info, count, skip)?;
            self.clear(extension)?;
            if let Err(error) = fill(&mut self.machine) {
                // Recovery may go on to replay the log, which must not find a part of this state.
                return self.clear(extension).and(Err(error));
            }
        } else {
            let mut machine = extension.machine();
            fill(&mut machine)?;
            self.machine = machine;
        }
        self.meta = info.meta.clone();
        extension.commit(self, true)
    }

    pub fn apply<E>(&mut self, extension: &E, entry: &Entry) -> io::Result<Output<M>>
    where
        E: Extension<M> + ?Sized,
    {
        assert_eq!(entry.index, self.meta.index.next());
        assert!(self.meta.term <= entry.term);
        let output = match Command::of(entry) {
            Some(command) => self.machine.apply(command).map(Some),
            None => extension.skip(&mut self.machine, entry).map(|()| None),
        };
        let output = output.map_err(|error| {
            let index = entry.index;
            io::Error::other(format!(
                "the state machine failed to apply entry {index}: {error}"
            ))
        })?;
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
