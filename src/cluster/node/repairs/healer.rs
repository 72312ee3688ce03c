//! Fetches what a table has lost from the peers and the log while the node goes on serving, and
//! answers the peers that do the same (D-063).
//!
//! It discards nothing. A value counts only if its hash is that of the lost one, and a range only
//! if the state then has the right digest. A merge replaces the table once nothing is missing.

use std::sync::Arc;
use std::time::Duration;

use super::message::StorageMessage;
use super::search::Search;
use crate::codec;
use crate::node::data::purge::Purges;
use crate::node::peering::contacts::Contacts;
use crate::node::runtime::board::Board;
use crate::node::runtime::clock::Clock;
use crate::node::runtime::event::{Event, Inbound};
use crate::node::runtime::threads::Foundation;
use crate::node::snapshotting::snapshots::Snapshots;
use crate::snapshot::{SnapshotScrub, SnapshotScrubbed, TableCare};
use crate::store::{Layers, Totals, View};
use crate::sync::queue::{Nothing, Receiver};
use crate::types::{Command, Entry, EntryPayload, LogIndex, Millis, Operation, Pair, RestoreStep};
use crate::wal::WalReader;

const IDLE_PAUSE: Duration = Duration::from_millis(50);
/// Milliseconds between two searches that find the same losses.
const PAUSE_MIN: u64 = 100;
const PAUSE_MAX: u64 = 5000;
/// A patch that has failed cost a copy of the state, so the same one waits this long.
const PATCH_PAUSE: u64 = 600_000;
/// How much of the tables or the log one step reads.
const STEP_BYTES: usize = 4 << 20;
/// Healed values stay in memory until a checkpoint, which this many bytes cause.
const CHECKPOINT_BYTES: usize = 16 << 20;

pub(crate) struct Healer {
    contacts: Contacts,
    board: Arc<Board>,
    snapshots: Arc<Snapshots>,
    purges: Arc<Purges>,
    log: WalReader,
    /// Set while the state has a damaged table.
    episode: Option<Episode>,
    /// The bytes healed since the last request for a checkpoint.
    unsaved: usize,
}

struct Episode {
    /// The count of lost stripes at the last search.
    stripes: usize,
    search: Option<Search>,
    turn: usize,
    due: Millis,
    pause: u64,
    /// Reads all tables once, because damage seldom comes alone.
    scrub: Option<SnapshotScrub>,
    /// Where the search of the log for lost values goes on.
    log_next: Option<LogIndex>,
    /// The last patch for lost ranges, and when it may be repeated.
    patch: Option<(Totals, Millis)>,
}

/// What the healer needs after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Pause,
    Step,
    /// Raft must restart, so that a snapshot replaces the state. The log begins after this index.
    Reload(LogIndex),
}

impl Healer {
    pub fn new(foundation: &Foundation, log: WalReader, purges: Arc<Purges>) -> Self {
        foundation.board.set_blocked(false);
        Self {
            contacts: Contacts::of(foundation),
            board: Arc::clone(&foundation.board),
            snapshots: Arc::clone(&foundation.snapshots),
            purges,
            log,
            episode: None,
            unsaved: 0,
        }
    }

    /// Ends when the Raft thread does.
    pub fn run(mut self, inbox: &Receiver<Inbound>, clock: Clock, reload: impl Fn(LogIndex)) {
        loop {
            let need = self.step(clock.now());
            if let Need::Reload(base) = need {
                reload(base);
            }
            let inbound = match need {
                Need::Step => inbox.try_recv(),
                _ => inbox.recv_timeout(IDLE_PAUSE),
            };
            match inbound {
                Ok(inbound) => self.handle(inbound),
                Err(Nothing::Yet) => {}
                Err(Nothing::Ever) => return,
            }
        }
    }

    pub fn handle(&mut self, Inbound { from, message, .. }: Inbound) {
        let (peers, view) = (&self.contacts.peers, self.board.newest());
        match message {
            StorageMessage::GetValues { .. } | StorageMessage::GetRange { .. } => {
                let answer = message.answer(&view).into_iter();
                answer.for_each(|answer| peers.send_storage(from, answer));
            }
            StorageMessage::Found {
                id,
                pairs,
                next,
                is_whole,
            } => {
                let mut pairs = Vec::from_iter(pairs.iter().map(|it| Pair::new(&it.0, &it.1)));
                pairs.sort_by(|one, other| one.key().cmp(other.key()));
                if let Some(search) = self.episode.as_mut().and_then(|it| it.search.as_mut()) {
                    search.note(&view, id, &pairs, next, is_whole);
                }
                self.heal(&view, pairs);
            }
            StorageMessage::GetSnapshot(least) => peers.stream_snapshot(from, least),
            StorageMessage::Advance => self.contacts.propose_nothing(),
            StorageMessage::Purge(index) => {
                peers.send_storage(from, StorageMessage::Purged(self.purges.request(index)));
            }
            StorageMessage::Purged(index) => self.purges.note(from, index),
        }
    }

    /// Does a bounded piece of work.
    pub fn step(&mut self, now: Millis) -> Need {
        let (view, episode) = (self.board.newest(), self.episode.take());
        if view.damage().is_none() {
            episode.inspect(|_| tracing::info!("the corrupt tables are replaced"));
            return Need::Pause;
        }
        let mut episode = episode.unwrap_or_else(|| Episode {
            stripes: 0,
            search: None,
            turn: 0,
            due: now,
            pause: PAUSE_MIN,
            scrub: Some(SnapshotScrub::new(self.snapshots.directory().clone())),
            log_next: Some(LogIndex(0)),
            patch: None,
        });
        let need = match self
            .snapshots
            .has_backlog(&view, 4 * CHECKPOINT_BYTES as u64)
        {
            true => Need::Pause,
            false => self.work(now, &view, &mut episode),
        };
        self.episode = Some(episode);
        need
    }

    /// Searches come first, because readers wait for them.
    fn work(&mut self, now: Millis, view: &View, episode: &mut Episode) -> Need {
        let stripes = self.snapshots.directory().lost_stripes();
        if episode.search.is_none() && (episode.due <= now || episode.stripes != stripes) {
            if std::mem::replace(&mut episode.stripes, stripes) != stripes {
                (episode.pause, episode.log_next) = (PAUSE_MIN, Some(LogIndex(0)));
            }
            episode.search = Some(Search::new(view, now, episode.turn));
        }
        let ended = (episode.search).take_if(|search| !search.step(now, &self.contacts));
        if let Some(search) = ended {
            // The peer may have lagged, so the next search begins with another.
            episode.turn = search.turn + usize::from(search.had_ranges);
            episode.due = Millis(now.0 + episode.pause);
            episode.pause = (2 * episode.pause).min(PAUSE_MAX);
            episode.log_next = episode.log_next.filter(|_| search.had_values);
            if episode.scrub.is_none() {
                return self.conclude(now, view, episode, search);
            }
        }
        if let Some(scrub) = &mut episode.scrub {
            if !matches!(
                scrub.step(STEP_BYTES as u64),
                Ok((SnapshotScrubbed::Sound | SnapshotScrubbed::Flaw(..), _))
            ) {
                (episode.scrub, episode.due) = (None, now);
            }
            return Need::Step;
        }
        match episode.log_next {
            Some(next) if episode.search.is_none() => {
                episode.log_next = self.search_log(view, next);
                Need::Step
            }
            _ => Need::Pause,
        }
    }

    /// Heals from some entries of the log, and returns the index of the next one.
    fn search_log(&mut self, view: &View, next: LogIndex) -> Option<LogIndex> {
        let (first, last) = (next.max(self.log.bounds().0), view.applied_index());
        let entries = (first <= last).then(|| self.log.entries(first, last, STEP_BYTES).ok())??;
        self.heal(view, entries.iter().flat_map(written_by).collect());
        Some(entries.last()?.index.next())
    }

    fn heal(&mut self, view: &View, mut pairs: Vec<Pair>) {
        pairs.retain(|pair| view.parts().any(|part| part.needs(pair)));
        if pairs.is_empty() {
            return;
        }
        tracing::info!(entries = pairs.len(), "recovered lost values");
        self.unsaved += pairs.iter().map(|it| it.content().len()).sum::<usize>();
        self.contacts.events.send(Event::Heal(pairs));
        if CHECKPOINT_BYTES <= self.unsaved {
            self.checkpoint();
        }
    }

    fn checkpoint(&mut self) {
        self.unsaved = 0;
        self.contacts.events.send(Event::TakeSnapshot);
    }

    /// Whether the entries after `index` can be read, up to `last`.
    fn has_log(&self, mut index: LogIndex, last: LogIndex) -> bool {
        while index < last {
            let entries = self.log.entries(index.next(), last, STEP_BYTES);
            match entries.ok().and_then(|it| Some(it.last()?.index)) {
                Some(read) => index = read,
                None => return false,
            }
        }
        true
    }

    fn conclude(
        &mut self,
        now: Millis,
        view: &View,
        episode: &mut Episode,
        search: Search,
    ) -> Need {
        let (applied, base) = (view.applied_index(), self.log.bounds().0.previous());
        let found = Vec::from_iter(search.found.into_values());
        let totals = Totals::from_iter(found.iter().cloned());
        let is_repeated = episode.patch.is_some_and(|it| it.0 == totals && now < it.1);
        if !(search.had_values || search.had_ranges && is_repeated) {
            episode.patch = search
                .had_ranges
                .then_some((totals, Millis(now.0 + PATCH_PAUSE)));
            self.snapshots.note_healed(found);
            self.checkpoint();
        } else if 0 < self.unsaved {
            self.checkpoint();
        }
        let is_blocked = self.board.is_blocked();
        let is_stuck = is_blocked || is_repeated && !self.snapshots.is_writing();
        // The patch may have just succeeded, and the view that shows it may be on its way.
        let older = self.snapshots.undamaged(base);
        let older = older.filter(|it| Some(it) != self.snapshots.directory().newest().as_ref());
        let has_older = || older.is_some_and(|it| self.has_log(it.meta.index, applied));
        if is_stuck && (self.snapshots.has_staged_after(applied) || has_older()) {
            return Need::Reload(base);
        }
        if is_blocked {
            self.ask_for_snapshot(applied.next());
        }
        Need::Pause
    }

    /// A leader hands over first. The only voter cannot, so it asks its most advanced non-voter.
    fn ask_for_snapshot(&self, least: LogIndex) {
        let (id, (status, _)) = (self.contacts.id, self.contacts.status.newest());
        let source = match status.leader {
            Some(leader) if leader != id => Some(leader),
            Some(_) if status.membership.voters.len() == 1 => {
                let peers = status.peers.iter();
                peers.max_by_key(|it| it.1.match_index).map(|it| *it.0)
            }
            Some(_) => return drop(self.contacts.events.transfer(None)),
            None => None,
        };
        if let Some(source) = source {
            (self.contacts.peers).send_storage(source, StorageMessage::GetSnapshot(least));
        }
    }
}

/// The entries that a log entry stores, if its preconditions hold.
fn written_by(entry: &Entry) -> Vec<Pair> {
    let EntryPayload::Command(bytes) = &entry.payload else {
        return Vec::new();
    };
    let put = |operation: &Operation| match operation {
        Operation::Put { key, value } => Some(Pair::new(key, value)),
        Operation::Delete { .. } => None,
    };
    match codec::decode_command(bytes) {
        Ok(Command::Transaction(it)) => it.operations.iter().filter_map(put).collect(),
        Ok(Command::Restore(RestoreStep::Chunk { entries, .. })) => {
            entries.iter().map(|it| Pair::new(&it.0, &it.1)).collect()
        }
        _ => Vec::new(),
    }
}
