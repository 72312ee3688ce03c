//! Log repair (D-030): what a node requests from its peers, and which responses it trusts. This
//! module does no I/O; a thread or the simulator carries the messages.
//!
//! A repairing node runs no core. It does not vote, acknowledge or campaign, so it cannot break a
//! promise. It only requests entries and serves other repairing nodes. Its corrupt log stays
//! untouched until the new one is complete, so that no acknowledged entry loses a copy.
//!
//! Repair needs no leader: index and term identify an entry, whichever peer supplies it.

use std::collections::BTreeMap;

use crate::monitor::corruption::RepairProgress;
use crate::raft::Status;
use crate::types::{Entry, LogIndex, NodeId, RepairAnswer, RepairAsk, RepairMessage, Term};
use crate::wal::{Position, Salvage, WalReader};

/// A log that may hold the entries that a peer has lost.
pub trait Held {
    /// For each index and term, whether the log holds that entry.
    fn hold(&self, positions: &[Position]) -> Vec<bool>;
    fn term_at(&self, index: LogIndex) -> Option<Term>;
    /// The readable entries in `first..=last`. Stops at `bytes_max`, after at least one entry.
    fn entries(&self, first: LogIndex, last: LogIndex, bytes_max: usize) -> Vec<Entry>;
    /// The lowest index that the log may hold.
    fn first(&self) -> LogIndex;
    /// Whether the log may hold the first requested entry, readable or not.
    fn may_have_first(&self, ask: &RepairAsk) -> bool;
}

/// The index up to which the log on disk is committed. Beyond it, the disk may still hold entries
/// that the core has replaced with committed ones.
pub fn settled(status: &Status) -> LogIndex {
    status.commit_index.min(status.durable_index)
}

/// Responds to a request. The entries of `held` are committed up to `commit_index`, and the newest
/// durable snapshot ends at `snapshot_index`.
pub fn answer(
    held: &dyn Held,
    ask: RepairAsk,
    commit_index: LogIndex,
    snapshot_index: LogIndex,
) -> RepairMessage {
    let mut entries = Vec::new();
    if ask.first <= ask.last && ask.last <= ask.anchor.0 {
        let first = ask.first.max(held.first());
        entries = held.entries(first, ask.last, RESPONSE_BYTES);
    }
    // The log may be changing, so check all positions at once, after reading.
    let mut positions = vec![ask.anchor];
    positions.extend(entries.iter().map(|entry| (entry.index, entry.term)));
    let holds = held.hold(&positions);
    assert_eq!(holds.len(), positions.len());
    let is_anchored = holds[0];
    let mut holds = holds.into_iter().skip(1);
    entries.retain(|entry| {
        let is_held = holds.next() == Some(true);
        let is_identified = entry.term == ask.anchor.1 || entry.index <= commit_index;
        is_held && (is_anchored || is_identified)
    });
    let committed = commit_index.min(ask.anchor.0);
    let term = held.term_at(committed);
    RepairMessage::Answer(RepairAnswer {
        ask,
        is_anchored,
        entries,
        commit_index,
        committed: term.map(|term| (committed, term)),
        log_first: held.first(),
        snapshot_index,
        lacks_first: snapshot_index < ask.first && !held.may_have_first(&ask),
    })
}

/// The response of a running node. A leader sends entries while it writes them, so it must not
/// report an entry as absent that only its core holds so far.
pub fn answer_running(
    log: &dyn Held,
    ask: RepairAsk,
    status: &Status,
    snapshot_index: LogIndex,
) -> RepairMessage {
    let mut message = answer(log, ask, settled(status), snapshot_index);
    if let RepairMessage::Answer(response) = &mut message {
        let is_written = ask.first <= status.durable_index || status.last_index < ask.first;
        response.lacks_first &= is_written;
    }
    message
}

impl Held for WalReader {
    fn hold(&self, positions: &[Position]) -> Vec<bool> {
        Self::hold(self, positions)
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        Self::term_at(self, index)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, bytes_max: usize) -> Vec<Entry> {
        // Entries that are unreadable here too are omitted.
        Self::entries(self, first, last, bytes_max).unwrap_or_default()
    }

    fn first(&self) -> LogIndex {
        self.bounds().0
    }

    fn may_have_first(&self, ask: &RepairAsk) -> bool {
        let may_be_it = |held: Term| match ask.first_term {
            Some(known) => held == known,
            None => held <= ask.anchor.1,
        };
        ask.first < self.bounds().0
            || self.hold(&[ask.anchor])[0]
            || self.term_at(ask.first).is_some_and(may_be_it)
    }
}

impl Held for Salvage {
    fn hold(&self, positions: &[Position]) -> Vec<bool> {
        let held = |(index, term): &Position| Self::term_at(self, *index) == Some(*term);
        positions.iter().map(held).collect()
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        Self::term_at(self, index)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, bytes_max: usize) -> Vec<Entry> {
        let last = last.min(self.last().0);
        let mut bytes = 0;
        let held = (first.0..=last.0).filter_map(|index| self.entry(LogIndex(index)));
        held.take_while(|entry| {
            let is_first = bytes == 0;
            bytes += entry.size();
            is_first || bytes <= bytes_max
        })
        .cloned()
        .collect()
    }

    fn first(&self) -> LogIndex {
        LogIndex(1)
    }

    fn may_have_first(&self, _ask: &RepairAsk) -> bool {
        // This log may have lost the entry too.
        true
    }
}

#[derive(Debug)]
pub struct Repair {
    salvage: Salvage,
    /// The end of this node's newest readable snapshot.
    snapshot: Position,
    peers: BTreeMap<NodeId, Source>,
    progress: RepairProgress,
    /// Since the last round.
    has_progressed: bool,
    /// An operator has listed `peers` as the only survivors.
    is_forced: bool,
    /// The log index of a committed membership that names this node, or 0.
    member_since: LogIndex,
}

/// An entry that no survivor has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// It was not known to be committed, so the log now ends before it.
    Truncated(LogIndex),
    /// It was committed, so the repair cannot complete.
    Committed(LogIndex),
}

#[derive(Clone, Copy, Debug, Default)]
struct Source {
    /// Counts requests, so that every gap gets its turn.
    turn: u64,
    /// The index of its newest snapshot, as it reported.
    snapshot_index: LogIndex,
    /// The first missing index, if the peer has reported that it lacks that entry too.
    lacks: Option<LogIndex>,
}

pub type Outbox = Vec<(NodeId, RepairMessage)>;

impl Repair {
    /// `peers` are the other known members.
    pub fn new(salvage: Salvage, snapshot: Position, peers: impl Iterator<Item = NodeId>) -> Self {
        let mut repair = Self {
            salvage,
            snapshot,
            peers: peers.map(|id| (id, Source::default())).collect(),
            progress: RepairProgress::default(),
            has_progressed: true,
            is_forced: false,
            member_since: LogIndex(0),
        };
        repair.count();
        repair
    }

    /// Sets the log index of the membership with which this node joined.
    #[must_use]
    pub fn of_member_since(mut self, member_since: LogIndex) -> Self {
        self.member_since = member_since;
        self
    }

    /// Whether a committed membership at `index` that omits this node proves its removal. An older
    /// one comes from a lagging peer.
    pub fn is_removed_by(&self, index: LogIndex) -> bool {
        self.salvage.last().0.max(self.member_since) < index
    }

    /// Adds a member that has sent a message. It may have joined after the last readable entry, and
    /// the known members may have left since.
    pub fn hear(&mut self, from: NodeId) {
        if !self.is_forced {
            self.peers.entry(from).or_default();
        }
    }

    /// Restricts the repair to the survivors that an operator has listed.
    pub fn only_among(&mut self, survivors: impl Iterator<Item = NodeId>) {
        self.peers = survivors.map(|id| (id, Source::default())).collect();
        self.is_forced = true;
    }

    /// Acts once every survivor has reported that it lacks the first missing entry. No copy exists
    /// then, and no surviving leader relies on this node's, since a leader holds what it
    /// replicates.
    pub fn settle_lost(&mut self) -> Option<Unavailable> {
        let first = self.progress.first_missing?;
        let mut peers = self.peers.values();
        if !self.is_forced || !peers.all(|source| source.lacks == Some(first)) {
            return None;
        }
        if first <= self.salvage.hard_state().commit_index {
            return Some(Unavailable::Committed(first));
        }
        self.salvage.end_before(first, self.snapshot);
        self.has_progressed = true;
        self.count();
        Some(Unavailable::Truncated(first))
    }

    pub fn is_complete(&self) -> bool {
        self.salvage.missing(self.snapshot).is_empty()
    }

    pub fn salvage(&self) -> &Salvage {
        &self.salvage
    }

    /// The position after which the repaired log begins.
    pub fn snapshot(&self) -> Position {
        self.snapshot
    }

    pub fn progress(&self) -> RepairProgress {
        self.progress
    }

    /// A newer snapshot is durable here: what it covers is no longer missing.
    pub fn use_snapshot(&mut self, snapshot: Position) {
        if self.snapshot.0 < snapshot.0 {
            self.snapshot = snapshot;
            self.has_progressed = true;
            self.count();
        }
    }

    /// Called periodically. Sends each peer a request for its next gap.
    pub fn round(&mut self) -> Outbox {
        match std::mem::take(&mut self.has_progressed) {
            true => self.progress.idle_rounds = 0,
            false => self.progress.idle_rounds += 1,
        }
        let ids: Vec<NodeId> = self.peers.keys().copied().collect();
        let mut outbox: Outbox = ids.iter().filter_map(|id| self.ask(*id, None)).collect();
        if self.progress.idle_rounds % SNAPSHOT_ROUNDS == SNAPSHOT_ROUNDS - 1 {
            outbox.extend(self.ask_for_snapshot());
        }
        outbox
    }

    /// Handles a peer's message. A response carries the commit index of the corrupt log.
    pub fn handle(&mut self, from: NodeId, message: RepairMessage) -> Outbox {
        match message {
            RepairMessage::Ask(ask) => {
                let commit_index = self.salvage.hard_state().commit_index;
                let response = answer(&self.salvage, ask, commit_index, self.snapshot.0);
                vec![(from, response)]
            }
            RepairMessage::Answer(answer) => self.learn(from, answer),
            // The caller streams the snapshot.
            RepairMessage::AskSnapshot => Outbox::new(),
        }
    }

    fn learn(&mut self, from: NodeId, answer: RepairAnswer) -> Outbox {
        let first_missing = self.progress.first_missing;
        let Some(source) = self.peers.get_mut(&from) else {
            return Outbox::new();
        };
        source.snapshot_index = answer.snapshot_index;
        // A response about another gap proves nothing about this one.
        if first_missing == Some(answer.ask.first) {
            source.lacks = answer.lacks_first.then_some(answer.ask.first);
        }
        let anchor = answer.is_anchored.then_some(answer.ask.anchor);
        let (before, fetched) = (self.progress, self.progress.fetched);
        let superseded = answer.committed.is_some_and(|committed| {
            answer.commit_index >= committed.0 && self.salvage.supersede(committed)
        });
        if let Some(anchor) = anchor
            && self.snapshot.0 <= answer.commit_index
        {
            self.salvage.confirm(self.snapshot, anchor);
        }
        let last = answer.entries.last().map(|entry| entry.index);
        for entry in answer.entries {
            if self.salvage.entry(entry.index).is_some() {
                continue;
            }
            let supplied = match entry.index <= answer.commit_index {
                true => self.salvage.supply_committed(entry, anchor),
                false => self.salvage.supply(entry, anchor),
            };
            self.progress.fetched += u64::from(supplied.is_ok());
        }
        self.count();
        let has_progressed =
            superseded || fetched < self.progress.fetched || self.progress.missing < before.missing;
        if !has_progressed {
            // The next round asks this peer again.
            return Outbox::new();
        }
        self.has_progressed = true;
        self.ask(from, last).into_iter().collect()
    }

    /// Requests the first gap beyond `after`, or else each gap in turn.
    fn ask(&mut self, of: NodeId, after: Option<LogIndex>) -> Option<(NodeId, RepairMessage)> {
        let missing = self.salvage.missing(self.snapshot);
        let source = self.peers.get_mut(&of)?;
        let next = after.and_then(|after| missing.iter().find(|it| after < it.last));
        let wanted = match next {
            Some(next) => next,
            None => {
                let turn = usize::try_from(source.turn).unwrap_or(0);
                source.turn += 1;
                missing.get(turn % missing.len().max(1))?
            }
        };
        let ask = RepairAsk {
            first: wanted.first,
            last: wanted.last,
            anchor: wanted.anchor,
            first_term: self.salvage.term_at(wanted.first),
        };
        Some((of, RepairMessage::Ask(ask)))
    }

    /// Asks the peer with the newest snapshot, if that covers a missing entry. Each report is used
    /// once, so that a dead peer is not asked forever.
    fn ask_for_snapshot(&mut self) -> Option<(NodeId, RepairMessage)> {
        let first = self.progress.first_missing?;
        let peers = self.peers.iter_mut();
        let offers = peers.map(|(id, source)| (std::mem::take(&mut source.snapshot_index), *id));
        let (index, id) = offers.max()?;
        (first <= index).then_some((id, RepairMessage::AskSnapshot))
    }

    fn count(&mut self) {
        let missing = self.salvage.missing(self.snapshot);
        let count = missing.iter().map(|it| it.last.0 + 1 - it.first.0).sum();
        self.progress.missing = count;
        self.progress.lost = self.progress.lost.max(count + self.progress.fetched);
        self.progress.first_missing = missing.first().map(|it| it.first);
    }
}

/// The approximate limit on the entries in one response.
const RESPONSE_BYTES: usize = 1 << 20;
/// Rounds without progress before the node requests a snapshot.
const SNAPSHOT_ROUNDS: u64 = 5;

#[cfg(test)]
mod tests;
