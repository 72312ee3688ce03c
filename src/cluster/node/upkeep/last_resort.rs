//! Asks the other members for a whole snapshot when the search for lost entries makes no progress,
//! as among members of 0.2.0, which serve no entries.
//!
//! Any snapshot that the node's log continues will do, so the source need not write a new one. The
//! node serves from its damaged state until the snapshot has arrived.

use super::contacts::Contacts;
use super::message::StorageMessage;
use crate::store::{Layers, View};
use crate::types::Millis;

/// Milliseconds without progress before the first request. It exceeds the longest wait for a response.
const STALL: u64 = 15_000;
/// The same if no member serves entries. Reads and the scrub find the losses meanwhile.
const STALL_WITHOUT_PEERS: u64 = 1000;
/// A source reads its whole state for each request, so they become rare if none helps.
const PAUSE_MIN: u64 = 2000;
const PAUSE_MAX: u64 = 600_000;

pub(super) struct LastResort {
    progressed_at: Millis,
    due: Millis,
    requests: usize,
}

impl LastResort {
    pub fn new(now: Millis) -> Self {
        Self {
            progressed_at: now,
            due: now,
            requests: 0,
        }
    }

    pub fn note_progress(&mut self, now: Millis) {
        self.progressed_at = now;
    }

    /// Asks the next member, if that is due.
    pub fn step(&mut self, now: Millis, view: &View, contacts: &Contacts) {
        if now < self.due {
            return;
        }
        self.due = Millis(now.0 + STALL_WITHOUT_PEERS);
        let (others, snapshots) = (contacts.others(), &contacts.snapshots);
        let stall = match others.iter().any(|id| contacts.can_heal(*id)) {
            true => STALL,
            false => STALL_WITHOUT_PEERS,
        };
        // Another request would replace the snapshot that is on its way.
        let is_waiting = now.0 < self.progressed_at.0 + stall || snapshots.is_arriving();
        if is_waiting || others.is_empty() || view.losses().next().is_none() {
            return;
        }
        let (round, turn) = (self.requests / others.len(), self.requests % others.len());
        let base = contacts.log.bounds().0.previous();
        if self.requests == 0 {
            tracing::warn!("no member has sent the lost entries; requesting a snapshot");
        }
        snapshots.want_from(Some(base));
        contacts.send(others[turn], StorageMessage::GetSnapshot(base));
        self.requests = self.requests.saturating_add(1);
        self.due = Millis(now.0 + PAUSE_MAX.min(PAUSE_MIN << round.min(16)));
    }
}
