//! The thread that owns the state machine. It applies committed entries in order, publishes a view
//! after each batch, and only then replies to the callers.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;
use std::{io, vec};

use super::schedule::Schedule;
use crate::board::Published;
use crate::events::{Output, ProposalReply, ReadReply, Update};
use crate::extension::{Extension, State};
use crate::machine::StateMachine;
use crate::raft::Input;
use crate::session::Session;
use crate::snapshots::content::load_failure;
use crate::sync::queue::{self, Receiver, Sender};
use crate::types::{Checkpoint, Entry, EntryPayload, LogIndex, SnapshotMeta};

/// The most commands between two published views.
const BATCH_COMMANDS_MAX: usize = 256;
/// A follower gathers entries for this long, unless a reader waits. That saves wake-ups and views.
const FOLLOWER_PAUSE: Duration = Duration::from_millis(10);
/// With this many awaited indexes, the thread drops the readers that have given up.
const AWAITED_MAX: usize = 256;

/// The callers of some entries, in log order.
pub type Waiters<M> = Vec<(LogIndex, ProposalReply<M>)>;
type Unanswered<M> = Peekable<vec::IntoIter<(LogIndex, ProposalReply<M>)>>;

pub enum ApplyCommand<M: StateMachine> {
    Apply(Vec<Entry>, Waiters<M>),
    /// Replaces the state with that of a durable snapshot.
    Restore(SnapshotMeta),
    /// Replies once this index is applied.
    Read(LogIndex, Vec<ReadReply<M>>),
    Update(Update<M>),
    TakeSnapshot,
    EnsureSnapshot(LogIndex),
    SnapshotEnded,
    /// The Raft loop has ended.
    Stop,
}

pub struct ApplyThread<M: StateMachine> {
    session: Arc<Session<M>>,
    extension: Arc<dyn Extension<M>>,
    pub state: State<M>,
    pub commands: Receiver<ApplyCommand<M>>,
    schedule: Schedule,
    snapshotter: Handover<M>,
    /// The published view keeps memory or files that the state no longer needs.
    is_rebuilt: bool,
    /// Committed entries that wait for the healer, because the first needs data that is lost.
    blocked: Vec<Entry>,
    reads: BTreeMap<LogIndex, Vec<ReadReply<M>>>,
    /// Sent once the view is published.
    replies: Vec<(ProposalReply<M>, Output<M>)>,
    is_stopping: bool,
}

/// Gives the snapshotter one view at a time.
struct Handover<M: StateMachine> {
    views: Sender<Published<M>>,
    is_busy: bool,
    /// The view at the last index of the schedule, until the snapshotter is free.
    due: Option<Published<M>>,
}

impl<M: StateMachine> ApplyThread<M> {
    pub(super) fn new(
        session: &Arc<Session<M>>,
        extension: &Arc<dyn Extension<M>>,
        state: State<M>,
        schedule: Schedule,
    ) -> (Self, Sender<ApplyCommand<M>>, Receiver<Published<M>>) {
        assert!(schedule.index <= state.meta.index);
        let ((sender, commands), (views, receiver)) = (queue::channel(), queue::channel());
        let thread = Self {
            session: Arc::clone(session),
            extension: Arc::clone(extension),
            state,
            commands,
            schedule,
            snapshotter: Handover {
                views,
                is_busy: false,
                due: None,
            },
            is_rebuilt: false,
            blocked: Vec::new(),
            reads: BTreeMap::new(),
            replies: Vec::new(),
            is_stopping: false,
        };
        (thread, sender, receiver)
    }

    pub fn run(mut self) -> State<M> {
        while !self.is_stopping
            && let Some(first) = self.commands.recv()
        {
            if let Err(reason) = self.turn(first, BATCH_COMMANDS_MAX) {
                self.session.fail(&reason);
                break;
            }
            let is_leader = self.session.board.leader_position.load().is_some();
            if !is_leader && self.reads.is_empty() && !self.is_stopping {
                queue::pause(&self.commands, FOLLOWER_PAUSE);
            }
        }
        self.state
    }

    /// Handles `first` and the commands behind it, `commands_max` in all. An error stops the node.
    pub fn turn(&mut self, first: ApplyCommand<M>, commands_max: usize) -> Result<(), String> {
        assert!(self.replies.is_empty());
        self.handle(first)?;
        for _ in 1..commands_max {
            match self.commands.try_recv() {
                Ok(command) => self.handle(command)?,
                Err(_) => break,
            }
        }
        let ended = self.publish().and_then(|()| self.begin_snapshot());
        ended.map_err(|error| error.to_string())
    }

    fn handle(&mut self, command: ApplyCommand<M>) -> Result<(), String> {
        match command {
            // The outcome of a blocked entry is unknown to its caller.
            ApplyCommand::Apply(more, _) if !self.blocked.is_empty() => self.blocked.extend(more),
            ApplyCommand::Apply(entries, waiters) => self.apply_or_block(entries, waiters)?,
            ApplyCommand::Restore(meta) => self.restore(&meta).and_then(|()| self.unblock())?,
            ApplyCommand::Read(index, replies) => self.add_reads(index, replies),
            ApplyCommand::Update(update) => {
                update(&mut self.state.machine);
                self.is_rebuilt = true;
                self.unblock()?;
            }
            ApplyCommand::TakeSnapshot => self.schedule.is_requested = true,
            ApplyCommand::EnsureSnapshot(index) => {
                self.schedule.wanted = self.schedule.wanted.max(Some(index));
            }
            ApplyCommand::SnapshotEnded => {
                assert!(self.snapshotter.is_busy);
                self.snapshotter.is_busy = false;
            }
            ApplyCommand::Stop => self.is_stopping = true,
        }
        Ok(())
    }

    fn apply(&mut self, entries: &[Entry], waiters: &mut Unanswered<M>) -> io::Result<()> {
        let mut generation = self.extension.shape(&self.state.machine).generation;
        // After a restart or a repair, the state may already hold some of them.
        let applied = self.state.meta.index;
        for entry in entries.iter().skip_while(|entry| entry.index <= applied) {
            let mut output = self.state.apply(&*self.extension, entry)?;
            let shape = self.extension.shape(&self.state.machine);
            let mut is_due = self.schedule.count(entry, shape.wants_incremental);
            let is_replaced = std::mem::replace(&mut generation, shape.generation) != generation;
            if is_replaced {
                // The last checkpoint holds both states, and a joiner would get both.
                is_due |= shape.wants_incremental;
                self.schedule.restart_incremental();
            }
            if is_due {
                self.snapshotter.due = Some(self.capture()?);
            }
            // These are the entries that can settle a dispute, so they must not wait for the interval.
            // A new leader's empty entry does that after a restart, which forgets all comparisons.
            let is_command = matches!(entry.payload, EntryPayload::Command(_));
            self.report_digest(is_replaced || !is_command || shape.compared_at == entry.index)?;
            while let Some((_, reply)) = waiters.next_if(|(index, _)| *index == entry.index) {
                self.replies.push((reply, output.take()));
            }
            if shape.is_batch_full {
                self.extension.end_batch(&mut self.state.machine)?;
                self.publish()?;
            }
        }
        assert!(waiters.next().is_none(), "each waiter's entry is new");
        self.extension.end_batch(&mut self.state.machine)
    }

    /// A damaged node waits for the healer, because it may have the last copy of other data.
    fn apply_or_block(&mut self, entries: Vec<Entry>, waiters: Waiters<M>) -> Result<(), String> {
        assert!(self.blocked.is_empty());
        let mut waiters = waiters.into_iter().peekable();
        let Err(error) = self.apply(&entries, &mut waiters) else {
            return Ok(());
        };
        if !self.extension.is_damaged(&self.state.machine) {
            // Before the callers are dropped, so that they get this reason.
            self.session.monitor.failure.report(&error.to_string());
            return Err(error.to_string());
        }
        if !self.session.board.set_blocked(true) {
            tracing::error!(%error, "cannot apply the log until a corrupt table is repaired");
        }
        self.blocked = entries;
        Ok(())
    }

    fn unblock(&mut self) -> Result<(), String> {
        let entries = std::mem::take(&mut self.blocked);
        if !entries.is_empty() {
            self.apply_or_block(entries, Vec::new())?;
            self.session.board.set_blocked(!self.blocked.is_empty());
        }
        Ok(())
    }

    /// A persistent machine is made durable, so that a restart need not load this snapshot.
    fn capture(&mut self) -> io::Result<Published<M>> {
        self.extension.before_snapshot(&mut self.state.machine);
        self.extension.commit(&mut self.state, true)?;
        Ok(self.state.capture())
    }

    fn report_digest(&mut self, is_due: bool) -> io::Result<()> {
        let (index, session) = (self.state.meta.index, &self.session);
        if is_due || index.0.is_multiple_of(session.settings.digest_interval) {
            self.extension.commit(&mut self.state, false)?;
            if let Some(digest) = self.state.machine.digest() {
                (session.events).input(Input::Checkpoint(Checkpoint { index, digest }));
            }
        }
        Ok(())
    }

    fn restore(&mut self, meta: &SnapshotMeta) -> Result<(), String> {
        let (index, snapshots) = (meta.index, &self.session.snapshots);
        if index <= self.state.meta.index {
            return Ok(());
        }
        let missing = format!("snapshot at index {index} was not found");
        let info = snapshots.find(meta).ok_or(missing)?;
        let records = &self.session.monitor.health.loaded_records;
        let count = || _ = records.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let loaded = self.state.load(&*self.extension, snapshots, &info, &count);
        (loaded.and_then(|()| self.report_digest(false))).map_err(|it| load_failure(&info, &it))?;
        self.schedule.installed(index);
        (self.snapshotter.due, self.is_rebuilt) = (None, true);
        Ok(())
    }

    /// A node that is cut off never reaches the index, so readers that gave up must not pile up.
    fn add_reads(&mut self, index: LogIndex, replies: Vec<ReadReply<M>>) {
        self.reads.entry(index).or_default().extend(replies);
        if AWAITED_MAX <= self.reads.len() {
            self.reads.retain(|_, replies| {
                replies.retain(|reply| !reply.is_closed());
                !replies.is_empty()
            });
        }
    }

    /// Ends a batch.
    fn publish(&mut self) -> io::Result<()> {
        self.extension.commit(&mut self.state, false)?;
        let (board, is_rebuilt) = (&self.session.board, std::mem::take(&mut self.is_rebuilt));
        let published = board.applied();
        assert!(published <= self.state.meta.index);
        if published < self.state.meta.index || is_rebuilt {
            let old = board.publish(self.state.capture());
            self.extension.retire(old, &self.state.machine, is_rebuilt);
        }
        self.reply();
        Ok(())
    }

    fn reply(&mut self) {
        let applied = self.state.meta.index;
        assert_eq!(self.session.board.applied(), applied);
        // Readers first: an event has further to go than the response to its write.
        while let Some(first) = self.reads.first_entry()
            && *first.key() <= applied
        {
            for reply in first.remove() {
                let _ = reply.send(Ok(self.session.board.newest()));
            }
        }
        for (reply, output) in self.replies.drain(..) {
            reply.finish(Ok(output));
        }
    }

    /// Hands over the view that is due, or the current one if a snapshot is requested.
    fn begin_snapshot(&mut self) -> io::Result<()> {
        if self.snapshotter.is_busy || self.is_stopping {
            return Ok(());
        }
        // Only now is it known whether the last snapshot became durable.
        if let Some(wanted) = self.schedule.wanted.take() {
            self.schedule.is_requested |= self.session.snapshots.newest_index() < wanted;
        }
        let due = self.snapshotter.due.take();
        let view = match self.schedule.is_requested {
            true => Some(self.capture()?).filter(|it| LogIndex(0) < it.meta.index),
            // A requested snapshot may have covered it.
            false => due.filter(|it| self.schedule.index < it.meta.index),
        };
        let Some(view) = view else { return Ok(()) };
        let index = view.meta.index;
        assert!(self.schedule.index <= index);
        assert!(index <= self.state.meta.index);
        if self.snapshotter.views.send(view).is_ok() {
            self.snapshotter.is_busy = true;
            (self.schedule.index, self.schedule.is_requested) = (index, false);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
