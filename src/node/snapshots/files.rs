//! Which snapshots a node keeps, and the way of a received one into the folder.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use holdfast_formats::error::chain;

use crate::directory::error::NodeError;
use crate::directory::{Directory, SNAPSHOT_FOLDER};
use crate::lock::Lock;
use crate::monitor::Monitor;
use crate::snapshot::{
    LogWrites, SnapshotDirectory, SnapshotError, SnapshotInfo, SnapshotWriter, StagedSnapshot,
    TableCare,
};
use crate::sync::Mutex;
use crate::types::{ClusterId, LogIndex, SnapshotMeta, StateHeader, Term};

/// The newest snapshot, and one to fall back to.
const KEPT_COUNT: usize = 2;

pub struct Snapshots {
    pub files: SnapshotDirectory,
    /// If set, a second thread writes each file, at a pace that leaves the disk to the log.
    pub log_writes: Option<LogWrites>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_writing: bool,
    /// The last attempt to write one ended with a disk error.
    is_failing: bool,
    /// How many attempts were aborted, and why the last one was.
    aborted: (u64, String),
    /// The log stays from here on, for a snapshot that is to replace the state.
    pinned: Option<LogIndex>,
    /// How many snapshots are arriving.
    arriving: usize,
    /// The state is damaged, so a snapshot from this index on is of use even if it is applied.
    wanted_from: Option<LogIndex>,
    /// Received and verified. The next one replaces it.
    staged: Option<StagedSnapshot>,
    /// Handed to the core, which may have decided to begin its log after it. It stays until it is
    /// published, or until the state is past it.
    claimed: BTreeMap<(LogIndex, Term), StagedSnapshot>,
}

/// Runs before a received snapshot gets its final name.
pub type Prepare<'a> = &'a dyn Fn(&SnapshotInfo) -> Result<(), SnapshotError>;

impl Snapshots {
    /// With a `monitor`, snapshots yield to the log writes that it counts.
    pub fn open(directory: &Directory, monitor: Option<&Monitor>) -> Result<Arc<Self>, NodeError> {
        let folder = directory.path.join(SNAPSHOT_FOLDER);
        let files = SnapshotDirectory::open(Arc::clone(&directory.disk), &folder);
        let writes = monitor.map(|it| Arc::clone(&it.log_writes));
        Ok(Arc::new(Self {
            files: files.map_err(NodeError::Snapshots)?,
            log_writes: writes.map(|it| Arc::new(move || it.count()) as LogWrites),
            state: Mutex::default(),
        }))
    }

    pub fn newest_first(&self) -> Vec<SnapshotInfo> {
        self.files.all().into_iter().rev().collect()
    }

    /// 0 if there is no snapshot.
    pub fn newest_index(&self) -> LogIndex {
        self.files.newest().map_or(LogIndex(0), |it| it.meta.index)
    }

    /// The newest file, if it covers `least`.
    pub fn newest_covering(&self, least: LogIndex) -> Option<SnapshotInfo> {
        self.files.newest().filter(|it| least <= it.meta.index)
    }

    pub fn find(&self, meta: &SnapshotMeta) -> Option<SnapshotInfo> {
        let mut all = self.files.all().into_iter();
        all.find(|info| position(&info.meta) == position(meta))
    }

    /// Reads a snapshot to its end, and returns whether it was corrupt and is now quarantined.
    pub fn quarantine_if_corrupt(&self, meta: &SnapshotMeta) -> Result<bool, SnapshotError> {
        let Some(info) = self.find(meta) else {
            return Ok(false);
        };
        match self.files.verify_loadable(&info) {
            Ok(()) => Ok(false),
            Err(it) if it.is_about_content() => self.files.set_aside(&info, &it).map(|()| true),
            Err(error) => Err(error),
        }
    }

    /// Keeps a received snapshot until the core asks for it, and removes the one before.
    pub fn stage(&self, snapshot: StagedSnapshot) {
        self.state.locked().staged = Some(snapshot);
    }

    /// The index of the received snapshot that waits to be published.
    pub fn staged_index(&self) -> Option<LogIndex> {
        (self.state.locked().staged.as_ref()).map(|it| it.info().meta.index)
    }

    pub fn staged_info(&self) -> Option<SnapshotInfo> {
        (self.state.locked().staged.as_ref()).map(|it| it.info().clone())
    }

    pub fn discard_staged(&self) {
        let staged = self.state.locked().staged.take();
        // This removes the file, so it comes after the lock.
        drop(staged);
    }

    pub(super) fn count_arriving(&self, change: isize) {
        let mut state = self.state.locked();
        state.arriving = state.arriving.saturating_add_signed(change);
    }

    pub fn is_arriving(&self) -> bool {
        0 < self.state.locked().arriving
    }

    /// Accepts snapshots from `index` on to replace a damaged state, until it is called with `None`.
    pub fn want_from(&self, index: Option<LogIndex>) {
        self.state.locked().wanted_from = index;
    }

    /// Whether a node that has applied `applied` has a use for a snapshot at `index`.
    pub fn is_wanted(&self, index: LogIndex, applied: LogIndex) -> bool {
        applied < index || (self.state.locked().wanted_from).is_some_and(|least| least <= index)
    }

    /// Whether the core may install this snapshot. If so, the file stays from now on. For a
    /// snapshot that is already applied, the core only reports its progress.
    pub fn claim(&self, meta: &SnapshotMeta, applied: LogIndex) -> bool {
        let wanted = position(meta);
        if meta.index <= applied || self.find(meta).is_some() {
            return true;
        }
        let mut state = self.state.locked();
        state.claimed.retain(|(index, _), _| applied < *index);
        if state.claimed.contains_key(&wanted) {
            return true;
        }
        let staged = (state.staged).take_if(|it| position(&it.info().meta) == wanted);
        staged.map(|it| state.claimed.insert(wanted, it)).is_some()
    }

    /// Durably gives a claimed snapshot its final name. An error must stop the node, because the
    /// core has decided to begin its log after that snapshot.
    pub fn publish_claimed(&self, meta: &SnapshotMeta, prepare: Prepare) -> Result<(), String> {
        let claimed = self.state.locked().claimed.remove(&position(meta));
        match claimed {
            Some(staged) => self.publish(staged, prepare).map(drop),
            None if self.find(meta).is_some() => Ok(()),
            None => Err(format!(
                "install snapshot at index {}: it is not staged here",
                meta.index
            )),
        }
    }

    /// Publishes a received snapshot beyond `after`, while no core runs.
    pub fn publish_staged(
        &self,
        after: LogIndex,
        prepare: Prepare,
    ) -> Result<Option<SnapshotMeta>, String> {
        let staged = self.state.locked().staged.take();
        let staged = staged.filter(|it| self.is_wanted(it.info().meta.index, after));
        self.want_from(None);
        staged.map(|it| self.publish(it, prepare)).transpose()
    }

    fn publish(&self, staged: StagedSnapshot, prepare: Prepare) -> Result<SnapshotMeta, String> {
        let published = prepare(staged.info()).and_then(|()| self.files.publish(staged));
        published.map(|it| it.meta).map_err(|it| chain(&it))
    }

    /// Removes the received snapshots that will not be installed, because the state is past them.
    pub fn discard_received(&self, applied: LogIndex) {
        let mut state = self.state.locked();
        state.claimed.retain(|(index, _), _| applied < *index);
        state.staged.take_if(|it| it.info().meta.index <= applied);
    }

    /// Runs `write`, which adds a snapshot, and then removes those that are no longer needed.
    pub fn add<T, E>(
        &self,
        write: impl FnOnce() -> Result<T, E>,
        applied: impl FnOnce() -> LogIndex,
    ) -> Result<T, E> {
        let was_writing = std::mem::replace(&mut self.state.locked().is_writing, true);
        assert!(!was_writing, "only the snapshotter writes snapshots");
        let written = write();
        if written.is_ok()
            && let Err(error) = self.files.prune_loaded(self.kept_count(), applied())
        {
            tracing::warn!(error = chain(&error), "failed to remove an old snapshot");
        }
        self.state.locked().is_writing = false;
        written
    }

    pub(super) fn writer(
        &self,
        cluster: ClusterId,
        meta: SnapshotMeta,
        header: StateHeader,
    ) -> Result<SnapshotWriter, SnapshotError> {
        // Starting threads and their buffers would cost more than writing a single record.
        let is_large = 1 < header.entry_count.saturating_add(header.staged_count);
        match self.log_writes.as_ref().filter(|_| is_large) {
            Some(log) => self.files.overlapped_writer(cluster, meta, header, log),
            None => self.files.writer(cluster, meta, header),
        }
    }

    pub fn is_writing(&self) -> bool {
        self.state.locked().is_writing
    }

    pub fn is_failing(&self) -> bool {
        self.state.locked().is_failing
    }

    pub fn set_failing(&self, is_failing: bool) {
        self.state.locked().is_failing = is_failing;
    }

    /// How many attempts to write a snapshot were aborted, and why the last one was.
    pub fn aborted(&self) -> (u64, String) {
        self.state.locked().aborted.clone()
    }

    pub fn note_aborted(&self, reason: String) {
        let mut state = self.state.locked();
        state.aborted = (state.aborted.0 + 1, reason);
    }

    /// Keeps [`Self::purge_floor`] from rising above `index`, until it is called with `None`.
    pub fn pin_log(&self, index: Option<LogIndex>) {
        self.state.locked().pinned = index;
    }

    /// Replaces all snapshots with a received one from `least` on, and keeps the old files in
    /// `folder`. Returns whether there was one. No core may run.
    pub fn replace_all(
        &self,
        least: LogIndex,
        folder: &Path,
        prepare: Prepare,
    ) -> Result<bool, String> {
        let staged = self.state.locked().staged.take();
        let Some(staged) = staged.filter(|it| least <= it.info().meta.index) else {
            return Ok(false);
        };
        let replaced = prepare(staged.info()).and_then(|()| self.files.replace_all(staged, folder));
        replaced.map(|()| true).map_err(|it| chain(&it))
    }

    /// The index of the oldest snapshot that the node keeps. It needs the log after that.
    pub fn purge_floor(&self) -> LogIndex {
        let oldest = self.newest_first().into_iter().nth(self.kept_count() - 1);
        let floor = oldest.map_or(LogIndex(0), |it| it.meta.index);
        (self.state.locked().pinned).map_or(floor, |pinned| pinned.min(floor))
    }

    /// With the log after it, the last undamaged snapshot has all that the newer ones have lost.
    fn kept_count(&self) -> usize {
        let mut all = self.newest_first().into_iter();
        let undamaged = all.position(|it| !self.files.needs_damaged_table(&it));
        undamaged.map_or(KEPT_COUNT, |position| KEPT_COUNT.max(position + 1))
    }
}

fn position(meta: &SnapshotMeta) -> (LogIndex, Term) {
    (meta.index, meta.term)
}
