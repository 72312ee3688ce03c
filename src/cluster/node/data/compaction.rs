//! Giving room back to the disk (D-058). The core counts entries, and compacts when
//! a snapshot was due; here bytes are counted, and a disk that is nearly full does
//! not wait for writes that it refuses.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::snapshot::{TableCare, file_bytes_max};
use crate::store::{Layers, View};
use crate::types::{Command, LogIndex, Transaction};
use crate::wal::WalReader;

use super::reserve::Reserve;
use super::space::Space;
use crate::node::runtime::event::{Event, EventSender};
use crate::node::snapshotting::snapshots::Snapshots;

/// Part of the upkeep. It only asks: the core decides what may go.
pub(crate) struct Compaction {
    log: WalReader,
    snapshots: Arc<Snapshots>,
    events: EventSender,
    pub reserve: Reserve,
    /// Of the log, beyond which no trailing entries are kept.
    trailing_bytes: u64,
    /// No snapshot is asked for before.
    next_snapshot: Instant,
    /// After a failure, the older snapshot is kept until then.
    next_give_up: Instant,
    /// The last empty entry: when it was proposed, behind which position, and the
    /// pause after it.
    advanced: Option<(Instant, LogIndex, Duration)>,
}

impl Compaction {
    pub fn new(
        log: WalReader,
        snapshots: Arc<Snapshots>,
        events: EventSender,
        reserve: Reserve,
        trailing_bytes: u64,
    ) -> Self {
        Self {
            log,
            snapshots,
            events,
            reserve,
            trailing_bytes,
            next_snapshot: Instant::now(),
            next_give_up: Instant::now(),
            advanced: None,
        }
    }

    /// The first position that the log on disk still has.
    pub fn first_index(&self) -> LogIndex {
        self.log.bounds().0
    }

    /// Lets later segments grow to `bytes`.
    pub fn grow_segments(&self, bytes: u64) {
        self.log
            .grow_segments(u32::try_from(bytes).expect("the WAL checked its options"));
    }

    /// Whether the log has more segments than those that fill `bytes`.
    pub fn log_exceeds(&self, bytes: u64) -> bool {
        self.log.last_beyond(bytes).is_some()
    }

    /// Keeps the trailing entries within their bytes, and within those of the state: beyond that, a
    /// snapshot is the cheaper way to catch up.
    pub fn bound_log(&self, state_bytes: u64) {
        let bytes = match self.trailing_bytes {
            // The operator has chosen a number of entries.
            u64::MAX => u64::MAX,
            bytes => bytes.min(state_bytes.max(TRAILING_BYTES_MIN)),
        };
        if let Some(through) = self.log.last_beyond(bytes) {
            let floor = self.snapshots.purge_floor();
            self.events.send(Event::BoundLog(through.min(floor)));
        }
    }

    /// On a disk that is nearly full: keeps no trailing entries, and has snapshots
    /// taken as long as they fit and make a segment or a larger one superfluous.
    /// Also limits clean-up to the space that the next snapshot does not need.
    /// `is_stalled`: the log has no space for another entry.
    pub fn make_room(&mut self, state: &View, space: &Space, is_stalled: bool) {
        let floor = self.snapshots.purge_floor();
        self.events.send(Event::Compact(floor));
        let files = self.snapshots.newest_first();
        let header = state.header();
        let count = header.entry_count + header.staged_count;
        let bytes = file_bytes_max(count, state.bytes() + state.staged_bytes());
        // The log takes space a segment at a time, and prepares the next one ahead.
        let (free, margin) = (space.free_bytes(), 2 * space.segment_bytes());
        // Nothing goes before there are two.
        let needed = match state.unsaved_bytes() {
            // A checkpoint, and the merge that frees the space of a state that has become small.
            Some(unsaved) => {
                file_bytes_max(0, unsaved + unsaved / 16) + bytes.min(SMALL_STATE_BYTES)
            }
            None if files.is_empty() => 2 * bytes,
            None => bytes,
        };
        if self.snapshots.is_writing() {
            let available = free.saturating_add(self.snapshots.directory().allotted_bytes());
            return space.set_allowance(available.saturating_sub(needed + margin));
        }
        let has_shrunk = files.iter().any(|file| bytes + bytes / 8 < file.bytes);
        let frees_segment = self.log.last_beyond(0).is_some_and(|last| floor < last);
        let fallback = files.get(1).filter(|_| self.next_give_up <= Instant::now());
        let reserved = self.reserve.offer(needed);
        let freed = fallback.map(|file| self.snapshots.directory().bytes_beyond(file, &files[0]));
        let available = free.saturating_add(freed.unwrap_or(0) + reserved);
        let Some(spare) = available.checked_sub(needed) else {
            // Only more deletes can make a snapshot fit.
            return space.set_allowance(u64::MAX);
        };
        if !(has_shrunk || frees_segment) {
            let least = space.segment_bytes() / 4;
            return space.set_allowance(spare.saturating_sub(margin).max(least));
        }
        space.set_allowance(spare.saturating_sub(margin));
        if Instant::now() < self.next_snapshot {
            return;
        }
        let covered = files.first().map(|file| file.meta.index);
        if Some(state.applied_index()) <= covered {
            if is_stalled && needed < reserved {
                // The next snapshot needs a new index, so the log gets the rest.
                self.reserve.shrink_to(needed);
            }
            return self.advance(state.applied_index());
        }
        if free < needed.saturating_add(space.segment_bytes()) {
            self.give_up_fallback();
        }
        if spare < reserved {
            self.reserve.shrink_to(spare);
        }
        self.next_snapshot = Instant::now() + PAUSE;
        self.events.send(Event::TakeSnapshot);
    }

    /// Deletes the older of two snapshots, so that the next snapshot or the log can use its
    /// space. Reads the newer one first, because it becomes the only copy of the purged log.
    pub fn give_up_fallback(&mut self) {
        let files = self.snapshots.newest_first();
        let [newest, _, ..] = files.as_slice() else {
            return;
        };
        if Instant::now() < self.next_give_up {
            return;
        }
        let directory = self.snapshots.directory();
        let removed = directory.verify(newest).and_then(|()| directory.prune(1));
        match removed.and_then(|()| directory.give_up_used()) {
            Ok(()) => tracing::info!("deleted the older snapshot to make space on the disk"),
            Err(error) => {
                let error = chain(&error);
                tracing::warn!(error, "failed to delete the older snapshot; will retry");
                self.next_give_up = Instant::now() + RETRY;
            }
        }
    }

    /// Proposes an empty entry: an older snapshot goes only for one of a new position,
    /// here and on every follower. Ever more rarely while nothing else is written, for
    /// it takes room, too.
    pub fn advance(&mut self, applied: LogIndex) {
        let pause = match self.advanced {
            Some((at, ..)) if at.elapsed() < PAUSE => return,
            Some((at, behind, pause)) if applied <= behind.next() => {
                if at.elapsed() < pause {
                    return;
                }
                2 * pause
            }
            _ => PAUSE,
        };
        self.advanced = Some((Instant::now(), applied, pause));
        // Refused unless this node leads.
        let _ = self
            .events
            .propose(&Command::Transaction(Transaction::default()));
    }
}

const TRAILING_BYTES_MIN: u64 = 32 << 20;
/// A state up to this size gets space from the reserve for its merge.
const SMALL_STATE_BYTES: u64 = 1 << 20;
/// Between two requests for a snapshot, and at first between two empty entries.
const PAUSE: Duration = Duration::from_secs(2);
/// Between two attempts to delete the older snapshot.
const RETRY: Duration = Duration::from_secs(60);
