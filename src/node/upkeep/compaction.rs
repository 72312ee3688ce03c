//! Frees disk space (D-058). The core counts entries and compacts after a snapshot. This counts
//! bytes, and on a nearly full disk does not wait for writes that the node refuses. It only
//! requests: the core decides what may go.

use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::directory::reserve::Reserve;
use crate::directory::sizing;
use crate::events::Event;
use crate::extension::{Extension, Footprint};
use crate::machine::StateMachine;
use crate::raft::Input;
use crate::session::Session;
use crate::snapshot::{SnapshotInfo, TableCare, file_bytes_max};
use crate::types::LogIndex;

const TRAILING_BYTES_MIN: u64 = 32 << 20;
/// A state up to this size gets space from the reserve for its merge.
const SMALL_STATE_BYTES: u64 = 1 << 20;
/// Between two requests for a snapshot, and at first between two empty entries.
const PAUSE: Duration = Duration::from_secs(2);
/// Between two attempts to delete the older snapshot.
const RETRY: Duration = Duration::from_secs(60);

pub struct Compaction<'a, M: StateMachine> {
    session: &'a Session<M>,
    extension: &'a dyn Extension<M>,
    reserve: Reserve,
    next_snapshot: Instant,
    /// After a failure, the older snapshot stays until then.
    next_deletion: Instant,
    /// The time of the last empty entry, the applied index then, and the pause after it.
    advanced: Option<(Instant, LogIndex, Duration)>,
    /// The last measurement found dead records or full segments.
    had_garbage: bool,
}

impl<'a, M: StateMachine> Compaction<'a, M> {
    pub fn new(session: &'a Session<M>, extension: &'a dyn Extension<M>) -> Self {
        let it = &session.directory;
        Self {
            session,
            extension,
            reserve: Reserve::new(it.disk.clone(), &it.path, it.space.segment_bytes),
            next_snapshot: Instant::now(),
            next_deletion: Instant::now(),
            advanced: None,
            had_garbage: it.space.is_reclaiming(),
        }
    }

    /// Measures the disk, and compacts as far as that requires.
    pub fn step(&mut self) {
        let session = self.session;
        let (files, space) = (&session.snapshots.files, &session.directory.space);
        let (applied, state) = self.footprint();
        if space.take_refusal() {
            self.advance(applied);
        }
        let (is_low, bytes) = (self.measure(&state), state.bytes + state.staged_bytes);
        self.reserve.keep(space.free_bytes());
        let segment_bytes = sizing::for_state(space.segment_bytes, bytes).try_into();
        (session.log).grow_segments(segment_bytes.expect("the WAL checked its options"));
        // On a small volume, compact before the log or deleted data makes the node refuse writes.
        let slack = space.free_bytes() / 4;
        let is_oversized = |file: &SnapshotInfo| (2 * bytes).saturating_add(slack) < file.bytes;
        let has_shrunk = files.all().iter().any(is_oversized);
        if !is_low && !has_shrunk && session.log.last_beyond(slack).is_none() {
            space.set_allowance(u64::MAX);
            return self.bound_log(bytes);
        }
        if let Err(error) = files.give_up_used() {
            tracing::warn!(error = chain(&error), "failed to remove an obsolete file");
        }
        let is_stalled = session.monitor.log_lacks_space();
        self.free_space(applied, &state, is_stalled);
        if is_stalled {
            self.delete_fallback();
        }
    }

    pub fn footprint(&self) -> (LogIndex, Footprint) {
        let newest = self.session.board.newest();
        let estimate = || Footprint {
            bytes: (self.session.snapshots.files.newest()).map_or(0, |it| it.bytes),
            ..Footprint::default()
        };
        let footprint = self.extension.footprint(&newest.view);
        (newest.meta.index, footprint.unwrap_or_else(estimate))
    }

    /// Returns whether the disk lacks the space for the next snapshot.
    pub fn measure(&mut self, state: &Footprint) -> bool {
        let (directory, log) = (&self.session.directory, &self.session.log);
        // In this order, a table that is removed meanwhile still counts.
        let allotted = self.session.snapshots.files.allotted_bytes();
        let (space, free) = (&directory.space, directory.free_bytes().unwrap_or(0));
        // Compacting the log usually frees two segments.
        let available = free.saturating_add(allotted + 2 * space.segment_bytes);
        let has_garbage = (state.usage)
            .is_some_and(|it| it.live_bytes / 32 < it.dead_bytes || log.last_beyond(0).is_some());
        // Freed space may show only in the next measurement, so writes wait until then.
        let had_garbage = std::mem::replace(&mut self.had_garbage, has_garbage);
        let is_reclaiming =
            (has_garbage || had_garbage) && state.usage.is_some_and(|it| it.fits(available));
        space.set_reclaiming(is_reclaiming, 0 < allotted);
        // Refuse writes while the next checkpoint, and a merge of all tables after it, still fit.
        let merge = (state.usage).map(|it| it.merge_bytes() + state.unsaved_bytes.unwrap_or(0));
        directory.measure(merge.unwrap_or(state.bytes).saturating_sub(allotted))
    }

    /// Keeps the trailing entries within their limit, and within the size of the state: beyond
    /// that, a snapshot is the cheaper way to catch up.
    fn bound_log(&self, state_bytes: u64) {
        let bytes = match self.session.settings.trailing_bytes {
            // The operator has chosen a number of entries.
            u64::MAX => u64::MAX,
            bytes => bytes.min(state_bytes.max(TRAILING_BYTES_MIN)),
        };
        if let Some(through) = self.session.log.last_beyond(bytes) {
            let through = through.min(self.session.snapshots.purge_floor());
            self.session.events.send(Event::BoundLog(through));
        }
    }

    /// Keeps no trailing entries, and requests snapshots as long as they fit and free a segment or
    /// a larger snapshot. Also limits clean-up to the space that the next snapshot does not need.
    /// `is_stalled`: the log has no space for another entry.
    fn free_space(&mut self, applied: LogIndex, state: &Footprint, is_stalled: bool) {
        let session = self.session;
        let (snapshots, space) = (&session.snapshots, &session.directory.space);
        let floor = snapshots.purge_floor();
        session.events.input(Input::Compact(floor));
        let files = snapshots.newest_first();
        let bytes = file_bytes_max(state.records, state.bytes + state.staged_bytes);
        // The log takes space a segment at a time, and prepares the next one ahead.
        let (free, margin) = (space.free_bytes(), 2 * space.segment_bytes);
        let needed = match state.unsaved_bytes {
            // A checkpoint, and the merge that frees the space of a state that has become small.
            Some(it) => file_bytes_max(0, it + it / 16) + bytes.min(SMALL_STATE_BYTES),
            // Nothing is freed before there are two snapshots.
            None if files.is_empty() => 2 * bytes,
            None => bytes,
        };
        if snapshots.is_writing() {
            let available = free.saturating_add(snapshots.files.allotted_bytes());
            return space.set_allowance(available.saturating_sub(needed + margin));
        }
        let has_shrunk = files.iter().any(|file| bytes + bytes / 8 < file.bytes);
        let frees_segment = session.log.last_beyond(0).is_some_and(|last| floor < last);
        let fallback = (files.get(1)).filter(|_| self.next_deletion <= Instant::now());
        let reserved = self.reserve.offer(needed);
        let freed = fallback.map_or(0, |file| snapshots.files.bytes_beyond(file, &files[0]));
        let Some(spare) = free.saturating_add(freed + reserved).checked_sub(needed) else {
            // Only more deletes can make a snapshot fit.
            return space.set_allowance(u64::MAX);
        };
        if !(has_shrunk || frees_segment) {
            return space.set_allowance(spare.saturating_sub(margin).max(space.segment_bytes / 4));
        }
        space.set_allowance(spare.saturating_sub(margin));
        if Instant::now() < self.next_snapshot {
            return;
        }
        if Some(applied) <= files.first().map(|file| file.meta.index) {
            if is_stalled && needed < reserved {
                // The next snapshot needs a new index, so the log gets the rest.
                self.reserve.shrink_to(needed);
            }
            return self.advance(applied);
        }
        if free < needed.saturating_add(space.segment_bytes) {
            self.delete_fallback();
        }
        if spare < reserved {
            self.reserve.shrink_to(spare);
        }
        self.next_snapshot = Instant::now() + PAUSE;
        session.events.send(Event::TakeSnapshot);
    }

    /// Deletes the older of two snapshots, so that the next snapshot or the log can use its
    /// space. Reads the newer one first, because it becomes the only copy of the purged log.
    fn delete_fallback(&mut self) {
        let files = &self.session.snapshots.files;
        let [.., older, newest] = &files.all()[..] else {
            return;
        };
        // The apply thread may still have to load the older one.
        let applied = self.session.board.applied();
        if Instant::now() < self.next_deletion || applied < older.meta.index {
            return;
        }
        let removed = files
            .verify(newest)
            .and_then(|()| files.prune_loaded(1, applied));
        match removed.and_then(|()| files.give_up_used()) {
            Ok(()) => tracing::info!("deleted the older snapshot to make space on the disk"),
            Err(error) => {
                let error = chain(&error);
                tracing::warn!(error, "failed to delete the older snapshot; will retry");
                self.next_deletion = Instant::now() + RETRY;
            }
        }
    }

    /// Proposes an empty entry, because only a snapshot at a new index replaces an older one, here
    /// and on every follower. The entry takes space too, so this backs off on an idle cluster.
    fn advance(&mut self, applied: LogIndex) {
        let pause = match self.advanced {
            Some((at, ..)) if at.elapsed() < PAUSE => return,
            Some((at, index, pause)) if applied <= index.next() && at.elapsed() < pause => return,
            Some((_, index, pause)) if applied <= index.next() => 2 * pause,
            _ => PAUSE,
        };
        self.advanced = Some((Instant::now(), applied, pause));
        // The core rejects it unless this node leads.
        let _ = self.session.events.propose(self.extension.empty_entry());
    }
}
