//! Giving room back to the disk (D-058). The core counts entries, and compacts when
//! a snapshot was due; here bytes are counted, and a disk that is nearly full does
//! not wait for writes that it refuses.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::snapshot::file_bytes_max;
use crate::store::View;
use crate::types::{Command, LogIndex, Transaction};
use crate::wal::WalReader;

use crate::node::runtime::event::{Event, EventSender};
use crate::node::snapshotting::snapshots::Snapshots;

/// Part of the upkeep. It only asks: the core decides what may go.
pub(crate) struct Compaction {
    log: WalReader,
    snapshots: Arc<Snapshots>,
    events: EventSender,
    /// Of the log, beyond which no trailing entries are kept.
    trailing_bytes: u64,
    /// No snapshot is asked for before.
    next_snapshot: Instant,
    /// The last empty entry: when it was proposed, behind which position, and the
    /// pause after it.
    advanced: Option<(Instant, LogIndex, Duration)>,
}

impl Compaction {
    pub fn new(
        log: WalReader,
        snapshots: Arc<Snapshots>,
        events: EventSender,
        trailing_bytes: u64,
    ) -> Self {
        Self {
            log,
            snapshots,
            events,
            trailing_bytes,
            next_snapshot: Instant::now(),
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

    /// Keeps the trailing entries within their bytes.
    pub fn bound_log(&self) {
        if let Some(through) = self.log.last_beyond(self.trailing_bytes) {
            let floor = self.snapshots.purge_floor();
            self.events.send(Event::Compact(through.min(floor)));
        }
    }

    /// On a disk that is nearly full: keeps no trailing entries, and has snapshots
    /// taken as long as they fit and make a segment or a larger one superfluous.
    pub fn make_room(&mut self, state: &View, free_bytes: u64) {
        let floor = self.snapshots.purge_floor();
        self.events.send(Event::Compact(floor));
        if Instant::now() < self.next_snapshot || self.snapshots.is_writing() {
            return;
        }
        let files = self.snapshots.newest_first();
        let header = state.header();
        let count = header.entry_count + header.staged_count;
        let bytes = file_bytes_max(count, state.bytes() + state.staged_bytes());
        let has_shrunk = files.iter().any(|file| bytes + bytes / 8 < file.bytes);
        let frees_segment = self.log.last_beyond(0).is_some_and(|last| floor < last);
        // Nothing goes before there are two.
        let needed = if files.is_empty() { 2 * bytes } else { bytes };
        if free_bytes < needed || !(has_shrunk || frees_segment) {
            return;
        }
        let covered = files.first().map(|file| file.meta.index);
        if Some(state.applied_index()) <= covered {
            return self.advance(state.applied_index());
        }
        self.next_snapshot = Instant::now() + PAUSE;
        self.events.send(Event::TakeSnapshot);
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

/// Between two requests for a snapshot, and at first between two empty entries.
const PAUSE: Duration = Duration::from_secs(2);
