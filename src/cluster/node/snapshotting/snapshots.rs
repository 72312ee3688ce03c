//! The snapshot files of a running node: written by the snapshotter, staged by
//! the transport, published by the WAL thread, loaded by the apply thread.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use holdfast_formats::error::chain;

use crate::snapshot::{
    Checkpoints, Conditions, LogWrites, Merging, SnapshotDirectory, SnapshotError, SnapshotInfo,
    StagedSnapshot, TableCare,
};
use crate::store::{Layers, RestoreError, STATE_MACHINE_VERSION, Saved, Store, View};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Mutex, MutexGuard};
use crate::types::{ClusterId, LogIndex, Pair, SnapshotMeta, Term};

use crate::node::startup::replaying::restore_all;

/// Snapshots kept: the newest, and one to fall back to.
const KEPT_COUNT: usize = 2;
/// A larger snapshot that cannot be copied into tables stops the node instead of filling its memory.
const IN_MEMORY_BYTES_MAX: u64 = 64 << 20;

/// Shared by all threads of a node.
pub(crate) struct Snapshots {
    directory: SnapshotDirectory,
    /// Set where they are written by threads beside, at a pace that leaves the
    /// disk to the log.
    log_writes: Option<LogWrites>,
    /// A larger state is kept in tables.
    full_bytes_max: u64,
    /// Every member has the feature level for tables.
    members_support_tables: AtomicBool,
    /// Held for as long as a checkpoint, an import or a step of a merge takes.
    checkpoints: Mutex<Checkpoints>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    cluster: ClusterId,
    is_writing: bool,
    /// Merges hold up the next checkpoint.
    is_behind: bool,
    /// The apply thread waits for `checkpoints`, so merges must let go of it.
    is_loading: bool,
    /// For `checkpoints`, which may be busy: see [`Checkpoints::note_healed`].
    patch: Option<Vec<Pair>>,
    conditions: Conditions,
    /// See [`Checkpoints::purged`].
    purged: LogIndex,
    /// Received and verified; the next one replaces it.
    staged: Option<StagedSnapshot>,
    /// Handed to the core, which may have decided to begin its log after it:
    /// kept until published, or until the log is past it anyway.
    claimed: BTreeMap<Position, StagedSnapshot>,
}

type Position = (LogIndex, Term);

/// Why a snapshot was not loaded. The store is unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// No file covers that.
    #[error("snapshot at index {0} was not found")]
    Missing(LogIndex),
    /// It does not verify, or the disk failed.
    #[error(transparent)]
    Unreadable(#[from] RestoreError<SnapshotError>),
}

impl LoadError {
    /// Whether the file itself is bad, so that an older one may serve.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Unreadable(RestoreError::Records(error)) => error.is_about_content(),
            Self::Unreadable(RestoreError::Count { .. }) => true,
            Self::Unreadable(RestoreError::Version { .. }) | Self::Missing(_) => false,
        }
    }
}

impl Snapshots {
    pub fn new(directory: SnapshotDirectory) -> Self {
        Self {
            checkpoints: Mutex::new(Checkpoints::new(directory.clone(), None)),
            directory,
            log_writes: None,
            full_bytes_max: u64::MAX,
            members_support_tables: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// Snapshots are written by two threads: one encodes, one writes.
    pub fn overlapped(directory: SnapshotDirectory, log_writes: LogWrites) -> Self {
        let checkpoints = Checkpoints::new(directory.clone(), Some(log_writes.clone()));
        Self {
            log_writes: Some(log_writes),
            checkpoints: Mutex::new(checkpoints),
            ..Self::new(directory)
        }
    }

    /// Keeps a state of more than `bytes` in tables. Without this, as in the offline tools, a full
    /// snapshot is always loaded into memory.
    pub fn with_tables_above(self, bytes: u64) -> Self {
        Self {
            full_bytes_max: bytes,
            ..self
        }
    }

    /// Sets whether every member has the feature level for tables.
    pub fn set_members_support_tables(&self, is_supported: bool) {
        self.members_support_tables
            .store(is_supported, Ordering::Relaxed);
    }

    /// Whether a state of this size belongs in tables. A folder that has switched stays so.
    pub fn wants_tables(&self, bytes: u64) -> bool {
        let is_supported = || self.members_support_tables.load(Ordering::Relaxed);
        self.full_bytes_max < bytes && (is_supported() || self.directory.has_enabled_tables())
    }

    /// The folder itself.
    pub fn directory(&self) -> &SnapshotDirectory {
        &self.directory
    }

    /// Names the cluster whose state is written from now on.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.state().cluster = cluster;
    }

    /// What the files cover, newest first.
    pub fn newest_first(&self) -> Vec<SnapshotInfo> {
        let mut all = self.directory.all();
        all.reverse();
        all
    }

    /// The newest file, if it covers at least this.
    pub fn newest_covering(&self, least: LogIndex) -> Option<SnapshotInfo> {
        let newest = self.newest_first().into_iter().next();
        newest.filter(|info| least <= info.meta.index)
    }

    /// Reads a snapshot that a peer did not take to its end. One that does not
    /// verify is set aside; whether it was. The peer's word alone proves
    /// nothing: its own disk may be the bad one.
    ///
    /// # Errors
    /// The disk failed.
    pub fn set_aside_if_damaged(&self, meta: &SnapshotMeta) -> Result<bool, SnapshotError> {
        let Some(info) = self.published(meta) else {
            return Ok(false);
        };
        match self.directory.verify_loadable(&info) {
            Ok(()) => Ok(false),
            Err(error) if error.is_about_content() => {
                self.directory.set_aside(&info, &error)?;
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Keeps a received snapshot until the core asks for it; an older one in
    /// waiting is dropped, and with it its file.
    pub fn stage(&self, snapshot: StagedSnapshot) -> SnapshotMeta {
        let meta = snapshot.info().meta.clone();
        self.state().staged = Some(snapshot);
        meta
    }

    /// Whether this snapshot is here, so that the core may install it; from
    /// now on it stays. What is applied needs no snapshot: the core tells how far
    /// it is.
    pub fn claim(&self, meta: &SnapshotMeta, applied: LogIndex) -> bool {
        let wanted = position(meta);
        if meta.index <= applied || self.published(meta).is_some() {
            return true;
        }
        let mut state = self.state();
        // What the log is past is never installed.
        state.claimed.retain(|(index, _), _| *index > applied);
        if state.claimed.contains_key(&wanted) {
            return true;
        }
        match state.staged.take() {
            Some(staged) if position(&staged.info().meta) == wanted => {
                state.claimed.insert(wanted, staged);
                true
            }
            other => {
                state.staged = other;
                false
            }
        }
    }

    /// Gives a claimed snapshot its final name, durably.
    ///
    /// # Errors
    /// The disk failed, or it is not here: either stops the node, because the
    /// core has decided to begin its log after it.
    pub fn publish_claimed(&self, meta: &SnapshotMeta) -> Result<(), String> {
        let claimed = self.state().claimed.remove(&position(meta));
        match claimed {
            Some(staged) => self.publish(staged).map(drop),
            None if self.published(meta).is_some() => Ok(()),
            None => Err(format!(
                "install snapshot at index {}: it is not staged here",
                meta.index
            )),
        }
    }

    /// Publishes a snapshot that was received while there is no core to ask
    /// for it, if it covers more than this position.
    ///
    /// # Errors
    /// The disk failed.
    pub fn publish_staged(&self, after: LogIndex) -> Result<Option<SnapshotMeta>, String> {
        let staged = self.state().staged.take();
        let Some(staged) = staged.filter(|staged| after < staged.info().meta.index) else {
            return Ok(None);
        };
        self.publish(staged).map(|info| Some(info.meta))
    }

    /// Switches to tables first, so that a restart does not load the snapshot into memory.
    fn publish(&self, staged: StagedSnapshot) -> Result<SnapshotInfo, String> {
        if self.wants_tables(staged.info().bytes) {
            self.directory
                .enable_tables()
                .map_err(|error| chain(&error))?;
        }
        self.directory
            .publish(staged)
            .map_err(|error| chain(&error))
    }

    /// Replaces the store's state; gives back the former one.
    ///
    /// # Errors
    /// See [`LoadError`].
    pub fn load_into(&self, store: &mut Store, meta: &SnapshotMeta) -> Result<Store, LoadError> {
        self.load_counted(store, meta, || {})
    }

    /// As [`Self::load_into`]; calls `count` for every record.
    ///
    /// # Errors
    /// See [`LoadError`].
    pub fn load_counted(
        &self,
        store: &mut Store,
        meta: &SnapshotMeta,
        count: impl Fn() + Send,
    ) -> Result<Store, LoadError> {
        let info = self.published(meta).ok_or(LoadError::Missing(meta.index))?;
        let (found, known) = (info.state.state_machine_version, STATE_MACHINE_VERSION);
        if known < found {
            let index = meta.index;
            return Err(RestoreError::Version {
                index,
                found,
                known,
            }
            .into());
        }
        let mut checkpoints = self.interrupt_merges();
        if !self.directory.is_manifest(&info) && self.wants_tables(info.bytes) {
            match self.import(&mut checkpoints, &info, &count) {
                Ok(()) => {}
                Err(error) if error.is_about_content() || IN_MEMORY_BYTES_MAX < info.bytes => {
                    return Err(RestoreError::Records(error).into());
                }
                Err(error) => tracing::warn!(
                    error = chain(&error),
                    "failed to copy a snapshot into tables; loading it into memory"
                ),
            }
        }
        if let Some(loaded) = checkpoints.load(&info) {
            return Ok(std::mem::replace(store, loaded));
        }
        let reader = self
            .directory
            .reader(&info)
            .map_err(RestoreError::Records)?;
        let reader = reader.inspect(move |_| count());
        let former = restore_all(store, reader, &info.meta, &info.state)?;
        checkpoints.reset(meta.index);
        Ok(former)
    }

    /// On a short disk, first removes the older snapshots. A running node's views keep their
    /// tables, so it may fail here and succeed after its restart.
    fn import(
        &self,
        checkpoints: &mut Checkpoints,
        info: &SnapshotInfo,
        count: impl Fn(),
    ) -> Result<(), SnapshotError> {
        let files = &self.directory;
        if !files.has_room_to_import(info) && files.newest().as_ref() == Some(info) {
            files.verify(info)?;
            files.prune(1)?;
            files.give_up_used()?;
            files.release_quarantined();
            files.remove_unused_tables()?;
        }
        checkpoints.import(info, count)
    }

    /// The newest snapshot from `least` on that needs no damaged table.
    pub fn undamaged(&self, least: LogIndex) -> Option<SnapshotInfo> {
        let mut all = self.newest_first().into_iter();
        all.find(|it| least <= it.meta.index && !self.directory.needs_damaged_table(it))
    }

    /// Whether a received snapshot beyond `index` waits to be published.
    pub fn has_staged_after(&self, index: LogIndex) -> bool {
        let staged = &self.state().staged;
        staged
            .as_ref()
            .is_some_and(|it| index < it.info().meta.index)
    }

    /// Prepares recovery to replace a store with damaged tables, whose log begins after `base`. It
    /// changes nothing unless the replacement is verified and durable. Returns whether there is one.
    ///
    /// # Errors
    /// The disk failed.
    pub fn fall_back(&self, store: &mut Store, base: LogIndex) -> Result<bool, String> {
        self.publish_staged(store.applied_index())?;
        while let Some(info) = self.undamaged(base) {
            let verified = self.directory.verify_loadable(&info);
            let done = match verified {
                Ok(()) if self.directory.needs_damaged_table(&info) => Ok(()),
                Ok(()) => return self.discard(store).map(|()| true).map_err(|it| chain(&it)),
                Err(error) if error.is_about_content() => self.directory.set_aside(&info, &error),
                failed => failed,
            };
            done.map_err(|error| chain(&error))?;
        }
        Ok(false)
    }

    /// Empties a store whose tables are damaged, and quarantines the snapshots that need them.
    fn discard(&self, store: &mut Store) -> Result<(), SnapshotError> {
        *store = Store::new();
        self.interrupt_merges().reset(LogIndex(0));
        for info in self.newest_first() {
            if self.directory.needs_damaged_table(&info) {
                let error = SnapshotError::Damaged {
                    path: info.path.clone(),
                    offset: 0,
                    reason: "one of its tables is corrupt",
                };
                self.directory.set_aside(&info, &error)?;
            }
        }
        Ok(())
    }

    /// Renames a snapshot that does not verify, so that nobody takes it for one
    /// again.
    ///
    /// # Errors
    /// The disk failed.
    pub fn set_aside(&self, info: &SnapshotInfo, error: LoadError) -> Result<(), SnapshotError> {
        let error = match error {
            LoadError::Unreadable(RestoreError::Records(error)) => error,
            _ => SnapshotError::Damaged {
                path: info.path.clone(),
                offset: 0,
                reason: "the record count does not match the header",
            },
        };
        self.directory.set_aside(info, &error)
    }

    /// Writes a picture, verified and durable, and removes what is older than
    /// the one before it. Returns what it saved in tables.
    ///
    /// # Errors
    /// The disk failed, or the node is stopping.
    pub fn write(&self, view: View, stopping: &AtomicBool) -> Result<Vec<Saved>, String> {
        self.state().is_writing = true;
        let written = match view.is_incremental() {
            true => self.write_tables(&view, stopping),
            false => self.write_file(view, stopping).map(|()| Vec::new()),
        };
        if written.is_ok()
            && let Err(error) = self.directory.prune(self.kept_count())
        {
            tracing::warn!(error = chain(&error), "failed to remove an old snapshot");
        }
        self.state().is_writing = false;
        written
    }

    /// Merges about `bytes` of tables, if that is due.
    ///
    /// # Errors
    /// A table is corrupt, or the disk failed.
    pub fn merge(&self, bytes: u64) -> Result<Merging, SnapshotError> {
        if self.state().is_loading {
            self.state().is_behind = false;
            return Ok(Merging::Idle);
        }
        let mut checkpoints = self.checkpoints();
        checkpoints.set_conditions(self.state().conditions);
        let merged = checkpoints.merge(bytes);
        let goes_on = matches!(merged, Ok(Merging::Busy | Merging::Done(_)));
        let is_behind = goes_on && checkpoints.is_behind();
        let mut state = self.state();
        (state.is_behind, state.purged) = (is_behind, checkpoints.purged());
        merged
    }

    /// See [`Checkpoints::set_conditions`].
    pub fn set_conditions(&self, conditions: Conditions) {
        self.state().conditions = conditions;
    }

    /// See [`Checkpoints::note_healed`].
    pub fn note_healed(&self, found: Vec<Pair>) {
        self.state().patch = Some(found);
    }

    /// See [`Checkpoints::purged`].
    pub fn purged(&self) -> LogIndex {
        self.state().purged
    }

    /// Whether merges must catch up before the next checkpoint.
    pub fn is_behind(&self) -> bool {
        self.state().is_behind
    }

    /// Whether more than `bytes` of changes are in memory, and a checkpoint is about to free them.
    pub fn has_backlog(&self, view: &View, bytes: u64) -> bool {
        Some(bytes) < view.unsaved_bytes() && (self.is_writing() || self.is_behind())
    }

    /// Whether one is being written now.
    pub fn is_writing(&self) -> bool {
        self.state().is_writing
    }

    fn write_tables(&self, view: &View, stopping: &AtomicBool) -> Result<Vec<Saved>, String> {
        let (cluster, is_stopping) = (self.state().cluster, || stopping.load(Ordering::Relaxed));
        let patch = self.state().patch.take();
        let mut checkpoints = self.checkpoints();
        patch.into_iter().for_each(|it| checkpoints.note_healed(it));
        let written = checkpoints.write(cluster, view, is_stopping);
        written.map_err(|error| chain(&error))
    }

    fn write_file(&self, view: View, stopping: &AtomicBool) -> Result<(), String> {
        let cluster = self.state().cluster;
        let (meta, header) = (view.meta(), view.header());
        let writer = match &self.log_writes {
            Some(log) => self.directory.overlapped_writer(cluster, meta, header, log),
            None => self.directory.writer(cluster, meta, header),
        };
        let mut writer = writer.map_err(|error| chain(&error))?;
        for record in view.records() {
            if stopping.load(Ordering::Relaxed) {
                return Err("the node is being sealed".into());
            }
            writer.add(&record).map_err(|error| chain(&error))?;
        }
        writer.finish().map_err(|error| chain(&error))?;
        self.checkpoints().note_full(view.applied_index());
        Ok(())
    }

    /// The log must be kept after this position: the end of the older of the
    /// snapshots kept.
    pub fn purge_floor(&self) -> LogIndex {
        let oldest = self.newest_first().into_iter().nth(self.kept_count() - 1);
        oldest.map_or(LogIndex(0), |it| it.meta.index)
    }

    /// With the log after it, the last undamaged snapshot has all that the newer ones have lost.
    fn kept_count(&self) -> usize {
        let mut all = self.newest_first().into_iter();
        let undamaged = all.position(|it| !self.directory.needs_damaged_table(&it));
        undamaged.map_or(KEPT_COUNT, |position| KEPT_COUNT.max(position + 1))
    }

    /// Removes the received snapshots that will not be installed, because the log is past them.
    pub fn discard_received(&self, applied: LogIndex) {
        let mut state = self.state();
        state.claimed.retain(|(index, _), _| applied < *index);
        state.staged.take_if(|it| it.info().meta.index <= applied);
    }

    fn published(&self, meta: &SnapshotMeta) -> Option<SnapshotInfo> {
        self.directory
            .all()
            .into_iter()
            .find(|info| position(&info.meta) == position(meta))
    }

    fn interrupt_merges(&self) -> MutexGuard<'_, Checkpoints> {
        self.state().is_loading = true;
        let checkpoints = self.checkpoints();
        let mut state = self.state();
        (state.is_loading, state.purged) = (false, LogIndex(0));
        checkpoints
    }

    fn checkpoints(&self) -> MutexGuard<'_, Checkpoints> {
        self.checkpoints
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every change is one step: a panic elsewhere left it whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn position(meta: &SnapshotMeta) -> Position {
    (meta.index, meta.term)
}
