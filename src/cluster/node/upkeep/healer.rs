//! Fetches what a table has lost from the peers and the log while the node goes on serving, and
//! answers the peers that do the same (D-063).
//!
//! It discards nothing. A value counts only if its hash is that of the lost one, and a range only
//! if the state then has the right digest. A merge replaces the table once nothing is missing.

use std::sync::Arc;

use holdfast_node::events::Event;
use holdfast_node::extension::{Healer, Need};

use super::contacts::Contacts;
use super::last_resort::LastResort;
use super::message::StorageMessage;
use super::purge::Purges;
use super::search::Search;
use crate::codec;
use crate::node::state::machine::StoreMachine;
use crate::node::state::verifications::Verifications;
use crate::snapshot::{SnapshotScrub, SnapshotScrubbed, TableCare};
use crate::store::{Layers, Totals, View, heal};
use crate::types::{
    Command, Entry, EntryPayload, LogIndex, Millis, NodeId, Operation, Pair, RestoreStep,
};

/// Milliseconds between two searches that find the same losses.
const PAUSE_MIN: u64 = 100;
const PAUSE_MAX: u64 = 5000;
/// A patch that has failed cost a copy of the state, so the same one waits this long.
const PATCH_PAUSE: u64 = 600_000;
/// How much of the tables or the log one step reads.
const STEP_BYTES: usize = 4 << 20;
/// Healed values stay in memory until a checkpoint, which this many bytes cause.
const CHECKPOINT_BYTES: usize = 16 << 20;

pub(crate) struct TableHealer {
    contacts: Contacts,
    purges: Arc<Purges>,
    verifications: Arc<Verifications>,
    /// Set while the state has a damaged table.
    episode: Option<Episode>,
    /// The bytes healed since the last request for a checkpoint.
    unsaved: usize,
    /// A peer or the log has supplied something since the last step.
    has_progressed: bool,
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
    last_resort: LastResort,
}

impl Healer for TableHealer {
    fn receive(&mut self, from: NodeId, message: &[u8]) {
        let Some(message) = StorageMessage::parse(message) else {
            return;
        };
        let (contacts, view) = (&self.contacts, self.contacts.board.view());
        match message {
            StorageMessage::GetValues { .. } | StorageMessage::GetRange { .. } => {
                let answer = message.answer(&view).into_iter();
                answer.for_each(|answer| contacts.send(from, answer));
            }
            StorageMessage::Found {
                id,
                pairs,
                next,
                is_whole,
            } => {
                let mut pairs = Vec::from_iter(pairs.iter().map(|it| Pair::new(&it.0, &it.1)));
                pairs.sort_by(|one, other| one.key().cmp(other.key()));
                if let Some(episode) = &mut self.episode
                    && let Some(search) = &mut episode.search
                {
                    let before = search.found.len();
                    search.note(&view, id, &pairs, next, is_whole);
                    // After a failed patch, each search finds the same entries again.
                    self.has_progressed |= before < search.found.len() && episode.patch.is_none();
                }
                self.heal(&view, pairs);
            }
            StorageMessage::GetSnapshot(least) => contacts.peers.stream_snapshot(from, least),
            StorageMessage::Advance => self.contacts.propose_nothing(),
            StorageMessage::Purge(index) => {
                contacts.send(from, StorageMessage::Purged(self.purges.request(index)));
            }
            StorageMessage::Purged(index) => self.purges.note(from, index),
            StorageMessage::Verify(index) => {
                if let Some(finding) = self.verifications.own(index) {
                    contacts.send(from, StorageMessage::Verified(index, finding));
                }
            }
            StorageMessage::Verified(index, it) => self.verifications.note(from, index, it),
        }
    }

    fn step(&mut self, now: Millis) -> Need {
        let (view, episode) = (self.contacts.board.view(), self.episode.take());
        if view.damage().is_none() {
            if episode.is_some() {
                tracing::info!("the corrupt tables are replaced");
                self.contacts.snapshots.want_from(None);
                (self.contacts.snapshots).discard_received(view.applied_index());
            }
            return Need::Pause;
        }
        let mut episode = episode.unwrap_or_else(|| Episode {
            stripes: 0,
            search: None,
            turn: 0,
            due: now,
            pause: PAUSE_MIN,
            scrub: Some(SnapshotScrub::new(self.contacts.snapshots.files.clone())),
            log_next: Some(LogIndex(0)),
            patch: None,
            last_resort: LastResort::new(now),
        });
        if std::mem::take(&mut self.has_progressed) {
            episode.last_resort.note_progress(now);
        }
        let tables = &self.contacts.tables;
        let need = match tables.has_backlog(&view, 4 * CHECKPOINT_BYTES as u64) {
            true => Need::Pause,
            false => self.work(now, &view, &mut episode),
        };
        self.episode = Some(episode);
        need
    }
}

impl TableHealer {
    pub fn new(contacts: Contacts, purges: Arc<Purges>, verifications: Arc<Verifications>) -> Self {
        Self {
            contacts,
            purges,
            verifications,
            episode: None,
            unsaved: 0,
            has_progressed: false,
        }
    }

    /// Searches come first, because readers wait for them.
    fn work(&mut self, now: Millis, view: &View, episode: &mut Episode) -> Need {
        if let Some(base) = self.received_replacement(view) {
            return Need::Reload(base);
        }
        // A blocked node asks for a newer snapshot, which members of 0.2.0 do not write for it.
        let contacts = &self.contacts;
        let has_own_request = contacts.board.is_blocked()
            && contacts.others().iter().any(|id| contacts.can_heal(*id));
        // A checkpoint may be applying a patch.
        if !has_own_request && !contacts.snapshots.is_writing() {
            episode.last_resort.step(now, view, contacts);
        }
        let stripes = self.contacts.snapshots.files.lost_stripes();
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

    /// The base of the log, if the last resort has brought a snapshot that the log continues.
    fn received_replacement(&self, view: &View) -> Option<LogIndex> {
        let (snapshots, applied) = (&self.contacts.snapshots, view.applied_index());
        let index = snapshots.staged_index().filter(|it| *it <= applied)?;
        let base = self.contacts.log.bounds().0.previous();
        let is_usable = snapshots.is_wanted(index, applied) && base <= index;
        if is_usable && view.losses().next().is_some() && self.has_log(index, applied) {
            return Some(base);
        }
        snapshots.discard_received(applied);
        None
    }

    /// Heals from some entries of the log, and returns the index of the next one.
    fn search_log(&mut self, view: &View, next: LogIndex) -> Option<LogIndex> {
        let (first, last) = (next.max(self.contacts.log.bounds().0), view.applied_index());
        let entries =
            (first <= last).then(|| self.contacts.log.entries(first, last, STEP_BYTES).ok())??;
        self.heal(view, entries.iter().flat_map(written_by).collect());
        Some(entries.last()?.index.next())
    }

    fn heal(&mut self, view: &View, mut pairs: Vec<Pair>) {
        pairs.retain(|pair| view.parts().any(|part| part.needs(pair)));
        if pairs.is_empty() {
            return;
        }
        tracing::info!(entries = pairs.len(), "recovered lost values");
        self.has_progressed = true;
        self.unsaved += pairs.iter().map(|it| it.content().len()).sum::<usize>();
        let heal = Event::<StoreMachine>::Update(Box::new(move |it| heal(&mut it.store, &pairs)));
        self.contacts.events.send(heal);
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
            let entries = self.contacts.log.entries(index.next(), last, STEP_BYTES);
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
        let applied = view.applied_index();
        let base = self.contacts.log.bounds().0.previous();
        let found = Vec::from_iter(search.found.into_values());
        let totals = Totals::from_iter(found.iter().cloned());
        let is_repeated = episode.patch.is_some_and(|it| it.0 == totals && now < it.1);
        if !(search.had_values || search.had_ranges && is_repeated) {
            let retry_at = Millis(now.0 + PATCH_PAUSE);
            episode.patch = search.had_ranges.then_some((totals, retry_at));
            self.contacts.tables.note_healed(found);
            self.checkpoint();
        } else if 0 < self.unsaved {
            self.checkpoint();
        }
        let is_blocked = self.contacts.board.is_blocked();
        let is_stuck = is_blocked || is_repeated && !self.contacts.snapshots.is_writing();
        // The patch may have just succeeded, and the view that shows it may be on its way.
        let older = self.contacts.tables.undamaged(base);
        let older = older.filter(|it| Some(it) != self.contacts.snapshots.files.newest().as_ref());
        let has_older = || older.is_some_and(|it| self.has_log(it.meta.index, applied));
        if is_stuck && (Some(applied) < self.contacts.snapshots.staged_index() || has_older()) {
            return Need::Reload(base);
        }
        if is_blocked {
            self.ask_for_snapshot(applied.next());
        }
        Need::Pause
    }

    /// A leader hands over first. The only voter cannot, so it asks its most advanced non-voter.
    fn ask_for_snapshot(&self, least: LogIndex) {
        let (id, (status, _)) = (self.contacts.id(), self.contacts.monitor.status.newest());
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
            self.contacts
                .send(source, StorageMessage::GetSnapshot(least));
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
