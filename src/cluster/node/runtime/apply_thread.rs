//! The thread that owns the store: executes committed entries in order,
//! publishes a picture after each group, answers those who wait for an index,
//! and hands pictures to the snapshotter.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_formats::error::chain;

use crate::physical::feed::{Applied, CONTINUOUS_PATH, DR_STATE_PATH, Feed};
use crate::physical::timeline::{EventKind, Timeline};
use crate::raft::Recovered;
use crate::store::{self, Layers, ReadError, Ready, Saved, Store, View};
use crate::sync::queue::{Receiver, Sender};
use crate::types::{Entry, EntryPayload, LogIndex, Outcome, Pair, SnapshotMeta};

use super::board::Board;
use super::event::{DueWaiters, Event, EventSender, ProposalReply, ReadReply};
use super::failure::Failure;
use crate::node::options::SnapshotThresholds;
use crate::node::snapshotting::snapshots::Snapshots;

/// What the apply thread is told.
pub(crate) enum ApplyCommand {
    /// Execute; then answer these.
    Apply {
        entries: Vec<Entry>,
        waiters: DueWaiters,
    },
    /// Replace the state by a durable snapshot's.
    Restore(SnapshotMeta),
    /// Answer when this index is applied.
    Read {
        index: LogIndex,
        replies: Vec<ReadReply>,
    },
    /// Take a snapshot, due or not.
    TakeSnapshot,
    /// A checkpoint or a merge has put these entries in tables.
    Rebase(Vec<Saved>),
    /// Put back these entries, whose values were lost.
    Heal(Vec<Pair>),
    /// The snapshotter is free again.
    SnapshotEnded,
    /// The raft thread has ended: nothing follows.
    Stop,
}

/// Everything the thread owns; it gives the store back when it ends.
pub(crate) struct ApplyThread {
    pub store: Store,
    pub board: Arc<Board>,
    pub commands: Receiver<ApplyCommand>,
    pub snapshotter: Sender<View>,
    pub snapshots: Arc<Snapshots>,
    pub thresholds: SnapshotThresholds,
    pub failure: Arc<Failure>,
    pub events: EventSender,
    /// Entries between two comparisons with the other replicas.
    pub checkpoint_interval: u64,
    pub timeline: Arc<Timeline>,
    pub state: ApplyState,
}

/// What the thread keeps between groups.
#[derive(Default)]
pub(crate) struct ApplyState {
    /// End of the newest durable snapshot, or of the last one begun: a failed
    /// one is not tried again, the next is.
    snapshot_index: LogIndex,
    /// The state at the last position that all replicas take a snapshot of, until
    /// the snapshotter has it.
    due: Option<View>,
    /// Entry bytes applied since that position.
    bytes_since: u64,
    /// The same for checkpoints in tables. Both always count, because replicas switch to tables at
    /// different indexes.
    bytes_since_checkpoint: u64,
    snapshotting: bool,
    /// A snapshot is asked for, due or not.
    is_wanted: bool,
    stopping: bool,
    /// The published view keeps changes or tables that the store no longer needs.
    is_rebased: bool,
    /// Whether the feed is on; `None` until the state has been consulted.
    feeds: Option<bool>,
    /// Committed entries that wait, because the first depends on a key of which nothing is left.
    blocked: Vec<Entry>,
    reads: BTreeMap<LogIndex, Vec<ReadReply>>,
    /// Answers due once the picture is published.
    answers: Vec<(ProposalReply, Outcome)>,
}

impl ApplyState {
    /// After the newest snapshot on disk, and the entries that were replayed since:
    /// a snapshot that was due among them is taken now.
    pub fn after(recovered: &Recovered, store: &Store, thresholds: SnapshotThresholds) -> Self {
        let covered = recovered.snapshot.as_ref();
        let mut state = Self {
            snapshot_index: covered.map_or(LogIndex(0), |meta| meta.index),
            ..Self::default()
        };
        // From as far back as the log goes: the snapshot may be of another position.
        let entries = recovered.entries.iter();
        for entry in entries.take_while(|entry| entry.index <= store.applied_index()) {
            let is_shared = state.is_shared_after(entry, thresholds, store.is_incremental());
            state.is_wanted |= is_shared && state.snapshot_index < entry.index;
            // Under large entries the log seldom reaches back to a multiple of the threshold.
            if entry.index == state.snapshot_index {
                state.bytes_since_checkpoint = 0;
            }
        }
        state
    }

    /// Counts an entry that was applied. Whether all replicas take a snapshot of
    /// the state after it: equal files, so that what one leader began to send to a
    /// peer the next one continues.
    fn is_shared_after(
        &mut self,
        entry: &Entry,
        every: SnapshotThresholds,
        has_tables: bool,
    ) -> bool {
        let count = |since: &mut u64, bytes: u64| {
            *since += entry.size() as u64;
            let is_due = entry.index.0.is_multiple_of(every.entries) || bytes <= *since;
            if is_due {
                *since = 0;
            }
            is_due
        };
        let is_snapshot = count(&mut self.bytes_since, every.bytes);
        // A checkpoint is cheap, so it comes after fewer bytes and keeps less in memory.
        let is_checkpoint = count(&mut self.bytes_since_checkpoint, every.bytes / 4);
        if has_tables {
            is_checkpoint
        } else {
            is_snapshot
        }
    }

    /// A node cut off from the leader never reaches the index: those who gave
    /// up must not pile up.
    fn forget_abandoned(&mut self) {
        if self.reads.len() < ABANDONED_MAX {
            return;
        }
        self.reads.retain(|_, replies| {
            replies.retain(|reply| !reply.is_closed());
            !replies.is_empty()
        });
    }
}

impl ApplyThread {
    pub fn run(mut self) -> Store {
        while !self.state.stopping {
            let Some(first) = self.commands.recv() else {
                break;
            };
            if let Err(reason) = self.turn(first, GROUP_COMMANDS_MAX) {
                self.failure.report(&reason);
                // The core must not go on committing what nobody applies.
                self.events.send(Event::Stop);
                break;
            }
        }
        self.store
    }

    /// Carries out `first` and what is queued behind it, `commands_max` in
    /// all, and answers.
    ///
    /// # Errors
    /// A snapshot that the log begins after cannot be loaded, or the disk failed.
    pub fn turn(&mut self, first: ApplyCommand, commands_max: usize) -> Result<(), String> {
        let mut next = Some(first);
        let mut count = 0;
        while let Some(command) = next {
            self.handle(command)?;
            count += 1;
            next = (count < commands_max)
                .then(|| self.commands.try_recv().ok())
                .flatten();
        }
        self.publish();
        self.answer();
        self.begin_snapshot();
        Ok(())
    }

    fn handle(&mut self, command: ApplyCommand) -> Result<(), String> {
        match command {
            // The outcome of a blocked entry is unknown to those who wait for it.
            ApplyCommand::Apply { entries, .. } if !self.state.blocked.is_empty() => {
                self.state.blocked.extend(entries);
            }
            ApplyCommand::Apply { entries, waiters } => self.apply_or_block(entries, waiters)?,
            ApplyCommand::Restore(meta) => {
                self.restore(&meta)?;
                self.unblock()?;
            }
            ApplyCommand::Read { index, replies } => {
                self.state.reads.entry(index).or_default().extend(replies);
                self.state.forget_abandoned();
            }
            ApplyCommand::TakeSnapshot => self.state.is_wanted = true,
            ApplyCommand::Rebase(saved) => {
                store::rebase(&mut self.store, &saved);
                self.state.is_rebased = true;
                self.unblock()?;
            }
            ApplyCommand::Heal(pairs) => {
                store::heal(&mut self.store, &pairs);
                self.state.is_rebased = true;
                self.unblock()?;
            }
            ApplyCommand::SnapshotEnded => self.state.snapshotting = false,
            ApplyCommand::Stop => self.state.stopping = true,
        }
        Ok(())
    }

    fn apply(&mut self, entries: &[Entry], waiters: DueWaiters) -> Result<(), ReadError> {
        let mut waiters = waiters.into_iter().peekable();
        let feeds = match self.state.feeds {
            Some(feeds) => feeds,
            None => self.configure_feed()?,
        };
        for entry in entries {
            // After a restart the core may hand over what the store already
            // holds.
            if entry.index <= self.store.applied_index() {
                continue;
            }
            let restore_epoch = self.store.restore_epoch();
            let feed = feeds.then_some(&*self.board.feed);
            let outcome = apply_entry(&mut self.store, entry, Ready::new(entry), feed)?;
            let is_restored = restore_epoch != self.store.restore_epoch();
            // The last checkpoint before a restore holds both states, and joiners would get both.
            let has_tables = self.needs_tables();
            let is_shared = self
                .state
                .is_shared_after(entry, self.thresholds, has_tables);
            if is_restored {
                self.state.bytes_since_checkpoint = 0;
            }
            if is_shared || (is_restored && has_tables) {
                self.state.due = Some(self.capture());
            }
            self.tell_checkpoint();
            while let Some((_, reply)) = waiters.next_if(|(index, _)| *index == entry.index) {
                self.state.answers.push((reply, outcome.clone()));
            }
        }
        // Before the view is published, so that no later proposal lacks its timestamp.
        self.configure_feed().map(drop)
    }

    /// Returns whether the state asks for the feed.
    fn configure_feed(&mut self) -> Result<bool, ReadError> {
        let state = self.store.state();
        let is_archived = state.pair(CONTINUOUS_PATH)?.is_some();
        let feeds = is_archived || state.pair(DR_STATE_PATH)?.is_some();
        self.board.feed.set_timestamped(is_archived);
        if !feeds {
            self.board.feed.clear();
        }
        self.state.feeds = Some(feeds);
        Ok(feeds)
    }

    /// Waits for the healer instead of stopping the node, which may have the last copy of other keys.
    fn apply_or_block(&mut self, entries: Vec<Entry>, waiters: DueWaiters) -> Result<(), String> {
        let Err(error) = self.apply(&entries, waiters) else {
            return Ok(());
        };
        if self.store.damage().is_none() {
            return Err(format!("failed to apply a log entry: {error}"));
        }
        if !self.board.set_blocked(true) {
            tracing::error!(%error, "cannot apply the log until a corrupt table is repaired");
        }
        self.state.blocked = entries;
        Ok(())
    }

    fn unblock(&mut self) -> Result<(), String> {
        let entries = std::mem::take(&mut self.state.blocked);
        if !entries.is_empty() {
            self.apply_or_block(entries, Vec::new())?;
            self.board.set_blocked(!self.state.blocked.is_empty());
        }
        Ok(())
    }

    fn needs_tables(&self) -> bool {
        self.store.is_incremental() || self.snapshots.wants_tables(self.store.content_bytes())
    }

    /// A view for the snapshotter.
    fn capture(&mut self) -> View {
        if self.needs_tables() {
            store::make_incremental(&mut self.store);
        }
        self.store.view()
    }

    /// At positions that every replica shares the core is told what the state
    /// amounts to.
    fn tell_checkpoint(&self) {
        if self
            .store
            .applied_index()
            .0
            .is_multiple_of(self.checkpoint_interval)
        {
            self.events.send(Event::Checkpoint(self.store.checkpoint()));
        }
    }

    fn restore(&mut self, meta: &SnapshotMeta) -> Result<(), String> {
        if meta.index <= self.store.applied_index() {
            return Ok(());
        }
        let former = self
            .snapshots
            .load_into(&mut self.store, meta)
            .map_err(|error| chain(&error))?;
        let count = changes_in_memory(&former);
        drop_aside(former, count);
        self.tell_checkpoint();
        self.state.snapshot_index = self.state.snapshot_index.max(meta.index);
        self.state.due = None;
        self.state.feeds = None;
        (self.state.bytes_since, self.state.bytes_since_checkpoint) = (0, 0);
        Ok(())
    }

    fn publish(&mut self) {
        let is_rebased = std::mem::take(&mut self.state.is_rebased);
        if self.board.applied() == self.store.applied_index() && !is_rebased {
            return;
        }
        let view = Arc::new(self.store.view());
        let epoch = view.restore_epoch();
        let old = self.board.publish(view);
        if old.restore_epoch() != epoch {
            let index = self.store.applied_index().0;
            let message =
                format!("the stored data was replaced by a restore; the log is at index {index}");
            self.timeline.record(EventKind::Restore, message);
        }
        if old.restore_epoch() != epoch || is_rebased {
            let count = changes_in_memory(&*old);
            drop_aside(old, count);
        }
    }

    fn answer(&mut self) {
        for (reply, outcome) in self.state.answers.drain(..) {
            reply.finish(Ok(outcome));
        }
        let applied = self.store.applied_index();
        while let Some(first) = self.state.reads.first_entry() {
            if *first.key() > applied {
                break;
            }
            for reply in first.remove() {
                let _ = reply.send(Ok(self.board.newest()));
            }
        }
    }

    /// Hands the snapshotter the picture that is due, or one of now if somebody
    /// asked for it.
    fn begin_snapshot(&mut self) {
        if self.state.snapshotting || self.state.stopping {
            return;
        }
        let due = self.state.due.take();
        let view = match self.state.is_wanted {
            true => Some(self.capture()).filter(|view| view.applied_index() > LogIndex(0)),
            // One that was asked for may reach further.
            false => due.filter(|view| view.applied_index() > self.state.snapshot_index),
        };
        let Some(view) = view else { return };
        let index = view.applied_index();
        if self.snapshotter.send(view).is_ok() {
            self.state.snapshotting = true;
            self.state.is_wanted = false;
            self.state.snapshot_index = index;
        }
    }
}

/// Applies `ready`, which was made from `entry`, and records its effect in `feed`.
pub(crate) fn apply_entry(
    store: &mut Store,
    entry: &Entry,
    ready: Ready<'_>,
    feed: Option<&Feed>,
) -> Result<Outcome, ReadError> {
    let (restore_epoch, staged) = (store.restore_epoch(), staged_bytes(store));
    let previous_digest = store.state().totals().digest;
    let outcome = store::try_apply(store, ready)?.unwrap_or(Outcome::Applied);
    let Some(feed) = feed else {
        return Ok(outcome);
    };
    let effect = match (&entry.payload, &outcome) {
        _ if restore_epoch != store.restore_epoch() => Some(None),
        // The chunks of a restore would only fill the feed.
        _ if staged != staged_bytes(store) => None,
        (EntryPayload::Command(command), Outcome::Applied) => Some(Some(Arc::clone(command))),
        _ => None,
    };
    let applied = effect.map(|command| Applied {
        index: entry.index.0,
        term: entry.term.0,
        previous_digest,
        digest: store.state().totals().digest,
        command,
    });
    feed.record(entry.index.0, applied);
    Ok(outcome)
}

fn staged_bytes(store: &Store) -> u64 {
    store.staged().map_or(0, |staged| staged.totals().bytes)
}

fn changes_in_memory(layers: &impl Layers) -> usize {
    layers.parts().map(|part| part.recent_count()).sum()
}

/// Frees something of that many entries where nobody waits.
pub(crate) fn drop_aside<T: Send + 'static>(large: T, entry_count: usize) {
    if entry_count < ASIDE_ENTRIES_MIN {
        return;
    }
    // Without a thread it is freed here: slower, not wrong.
    let _ = std::thread::Builder::new()
        .name("reaper".into())
        .spawn(move || drop(large));
}

/// Freeing fewer entries costs less than a thread.
const ASIDE_ENTRIES_MIN: usize = 1024;
/// Commands carried out before a picture is published, at most.
const GROUP_COMMANDS_MAX: usize = 256;
/// Indices waited for before abandoned waiters are looked for.
const ABANDONED_MAX: usize = 256;

#[cfg(test)]
mod tests;
