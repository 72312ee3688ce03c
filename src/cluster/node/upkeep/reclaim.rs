//! Frees the space of dead records without waiting for writes.
//!
//! A merge takes only tables that both snapshots name, and the log is kept from the older one. On
//! a quiet node, two new snapshots must therefore come first.

use std::time::{Duration, Instant};

use holdfast_node::directory::space::Space;
use holdfast_node::events::Event;
use holdfast_node::health::report::Doubt;

use super::contacts::Contacts;
use crate::snapshot::{Conditions, TableCare};
use crate::store::{Layers, View};
use crate::types::LogIndex;

/// A node is quiet if it applies at most so many entries in this time.
const QUIET: (u64, Duration) = (64, Duration::from_secs(3));
/// Less is not worth an entry and two snapshots.
const DEAD_BYTES_MIN: u64 = 1 << 20;
/// Between two requests. The pause doubles while they have no effect.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Part of the upkeep.
pub(crate) struct Reclaim {
    contacts: Contacts,
    /// When the present window for `QUIET` began, and the applied index then.
    window: (Instant, LogIndex),
    is_quiet: bool,
    /// Both snapshots should cover this index.
    target: LogIndex,
    /// The state's digest at the last target, and whether only the older snapshot had some tables.
    attempt: Option<(u128, bool)>,
    /// The last request, its time, and the pause after it.
    request: (Request, Instant, Duration),
}

/// The applied index and that of the newest snapshot, which decide what is requested.
type Request = (LogIndex, LogIndex);

impl Reclaim {
    pub fn new(contacts: Contacts) -> Self {
        Self {
            contacts,
            window: (Instant::now(), LogIndex(0)),
            is_quiet: false,
            target: LogIndex(0),
            attempt: None,
            request: (Request::default(), Instant::now(), PAUSE_MIN),
        }
    }

    /// Has both snapshots cover `index`.
    pub fn cover(&mut self, index: LogIndex) {
        self.target = self.target.max(index);
    }

    /// `purge` is as in [`Conditions`].
    pub fn step(&mut self, state: &View, space: &Space, purge: LogIndex) {
        let (applied, has_ended) = (state.applied_index(), QUIET.1 <= self.window.0.elapsed());
        if has_ended {
            self.is_quiet = applied.0.saturating_sub(self.window.1.0) <= QUIET.0;
            self.window = (Instant::now(), applied);
        }
        let conditions = Conditions {
            spare_bytes: space.spare_bytes(),
            is_quiet: self.is_quiet,
            purge,
            is_inconsistent: self.contacts.directory.verdict.doubt() >= Some(Doubt::Inconsistent),
        };
        self.contacts.tables.set_conditions(conditions);
        let holds_writes = space.is_low() && space.is_reclaiming();
        if holds_writes || has_ended && (self.is_quiet || space.is_low()) {
            self.look_for_waste(state, &conditions);
        }
        let bytes = state.unsaved_bytes().unwrap_or(state.content_bytes());
        let fits = bytes + bytes / 8 + space.segment_bytes < space.free_bytes();
        if self.contacts.snapshots.purge_floor() < self.target
            && fits
            && !self.contacts.snapshots.is_writing()
        {
            self.request_snapshot(applied);
        }
    }

    fn look_for_waste(&mut self, state: &View, conditions: &Conditions) {
        let (files, entries) = (&self.contacts.snapshots.files, state.state());
        let mut usage = files.usage(entries.totals()).unwrap_or_default();
        usage.dead_bytes = usage.dead_bytes.saturating_sub(DEAD_BYTES_MIN);
        usage.tombstones += entries.recent_tombstones() as u64;
        let has_stale = match self.contacts.snapshots.newest_first().as_slice() {
            [newest, .., older] => {
                files.is_manifest(older) && 0 < files.bytes_beyond(older, newest)
            }
            _ => false,
        };
        let attempt = Some((state.entries_digest(), has_stale));
        if (has_stale || usage.is_wasteful(conditions)) && self.attempt != attempt {
            self.attempt = attempt;
            self.cover(state.applied_index());
        }
    }

    fn request_snapshot(&mut self, applied: LogIndex) {
        let request = (applied, self.contacts.snapshots.newest_index());
        let (last, at, pause) = self.request;
        let is_repeated = last.1 == request.1 && (last.0 == applied || last.1 < last.0);
        if is_repeated && at.elapsed() < pause {
            return;
        }
        let pause = if is_repeated { 2 * pause } else { PAUSE_MIN };
        self.request = (request, Instant::now(), pause.min(PAUSE_MAX));
        match request.1 < applied {
            true => self.contacts.events.send(Event::TakeSnapshot),
            false => self.contacts.advance(),
        }
    }
}
