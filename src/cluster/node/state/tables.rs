//! Decides when a state belongs in tables, and writes, merges and loads them.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use holdfast_formats::error::chain;
use holdfast_node::lock::Lock;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::snapshots::content::Target;

use super::replaying::restore_all;
use crate::snapshot::{Checkpoints, Conditions, Merging, SnapshotError, SnapshotInfo, TableCare};
use crate::store::{Layers, RestoreError, STATE_MACHINE_VERSION, Saved, Store, View};
use crate::types::{LogIndex, Pair};

/// A larger snapshot that cannot be copied into tables stops the node instead of filling its memory.
const IN_MEMORY_BYTES_MAX: u64 = 64 << 20;

pub(crate) struct Tables {
    pub snapshots: Arc<Snapshots>,
    /// A larger state is kept in tables.
    full_bytes_max: u64,
    /// Every member has the feature level for tables.
    is_supported: AtomicBool,
    /// Held for as long as a checkpoint, an import or a step of a merge takes.
    checkpoints: Mutex<Checkpoints>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Merges hold up the next checkpoint.
    is_behind: bool,
    /// The apply thread waits for `checkpoints`, so merges must let go of it.
    is_loading: bool,
    /// For `checkpoints`, which may be busy: see [`Checkpoints::note_healed`].
    patch: Option<Vec<Pair>>,
    conditions: Conditions,
    /// See [`Checkpoints::purged`].
    purged: LogIndex,
}

impl Tables {
    pub fn new(snapshots: &Arc<Snapshots>, full_bytes_max: u64) -> Arc<Self> {
        let checkpoints = Checkpoints::new(snapshots.files.clone(), snapshots.log_writes.clone());
        Arc::new(Self {
            snapshots: Arc::clone(snapshots),
            full_bytes_max,
            is_supported: AtomicBool::new(false),
            checkpoints: Mutex::new(checkpoints),
            state: Mutex::default(),
        })
    }

    pub fn set_supported(&self, is_supported: bool) {
        self.is_supported.store(is_supported, Ordering::Relaxed);
    }

    /// Whether a state of this size belongs in tables. A folder that has switched stays so.
    pub fn are_wanted(&self, bytes: u64) -> bool {
        let is_supported = || self.is_supported.load(Ordering::Relaxed);
        self.full_bytes_max < bytes && (is_supported() || self.snapshots.files.has_enabled_tables())
    }

    /// Switches to tables for a large snapshot, so that a restart does not load it into memory.
    pub fn prepare_for(&self, info: &SnapshotInfo) -> Result<(), SnapshotError> {
        match self.are_wanted(info.bytes) {
            true => self.snapshots.files.enable_tables(),
            false => Ok(()),
        }
    }

    /// Calls `count` for each record. An error of the file holds a [`SnapshotError`].
    pub fn load(&self, info: &SnapshotInfo, count: &(dyn Fn() + Sync)) -> io::Result<Store> {
        let (files, index) = (&self.snapshots.files, info.meta.index);
        let (found, known) = (info.state.state_machine_version, STATE_MACHINE_VERSION);
        if known < found {
            return Err(io::Error::other(RestoreError::<SnapshotError>::Version {
                index,
                found,
                known,
            }));
        }
        let mut checkpoints = self.interrupt_merges();
        if !files.is_manifest(info)
            && self.are_wanted(info.bytes)
            && let Err(error) = self.import(&mut checkpoints, info, count)
        {
            if error.is_about_content() || IN_MEMORY_BYTES_MAX < info.bytes {
                return Err(io::Error::other(error));
            }
            let message = "failed to copy a snapshot into tables; loading it into memory";
            tracing::warn!(error = chain(&error), "{message}");
        }
        if let Some(store) = checkpoints.load(info) {
            return Ok(store);
        }
        let (mut store, records) = (Store::new(), files.reader(info).map_err(io::Error::other)?);
        let records = records.inspect(|_| count());
        restore_all(&mut store, records, &info.meta, &info.state).map_err(|error| {
            io::Error::other(match error {
                RestoreError::Records(error) => error,
                _ => corrupt(info, "the record count does not match the header"),
            })
        })?;
        checkpoints.reset(index);
        Ok(store)
    }

    /// On a short disk, first removes the older snapshots. A running node's views keep their
    /// tables, so it may fail here and succeed after its restart.
    fn import(
        &self,
        checkpoints: &mut Checkpoints,
        info: &SnapshotInfo,
        count: impl Fn(),
    ) -> Result<(), SnapshotError> {
        let files = &self.snapshots.files;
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
        let mut all = self.snapshots.newest_first().into_iter();
        all.find(|it| least <= it.meta.index && !self.snapshots.files.needs_damaged_table(it))
    }

    /// Whether a verified snapshot from `base` on can replace a state with damaged tables.
    pub fn has_replacement(&self, base: LogIndex) -> Result<bool, SnapshotError> {
        while let Some(info) = self.undamaged(base) {
            // Verifying it may find damage in its tables.
            if !self.snapshots.quarantine_if_corrupt(&info.meta)?
                && !self.snapshots.files.needs_damaged_table(&info)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Quarantines the snapshots that need a damaged table, once the state no longer uses it.
    pub fn discard_damaged(&self) -> Result<(), SnapshotError> {
        self.interrupt_merges().reset(LogIndex(0));
        let (files, all) = (&self.snapshots.files, self.snapshots.newest_first());
        let mut damaged = all.iter().filter(|it| files.needs_damaged_table(it));
        damaged.try_for_each(|it| files.set_aside(it, &corrupt(it, "one of its tables is corrupt")))
    }

    /// Writes a checkpoint, and returns what it has saved.
    pub fn write(&self, view: &View, target: &Target) -> Result<Vec<Saved>, SnapshotError> {
        let patch = self.state.locked().patch.take();
        let mut checkpoints = self.checkpoints.locked();
        patch.into_iter().for_each(|it| checkpoints.note_healed(it));
        checkpoints.write(target.cluster, view, target.is_stopping)
    }

    /// See [`Checkpoints::note_full`].
    pub fn note_full(&self, index: LogIndex) {
        self.checkpoints.locked().note_full(index);
    }

    /// Merges about `bytes` of tables, if that is due.
    pub fn merge(&self, bytes: u64) -> Result<Merging, SnapshotError> {
        if self.state.locked().is_loading {
            self.state.locked().is_behind = false;
            return Ok(Merging::Idle);
        }
        let mut checkpoints = self.checkpoints.locked();
        checkpoints.set_conditions(self.state.locked().conditions);
        let merged = checkpoints.merge(bytes);
        let goes_on = matches!(merged, Ok(Merging::Busy | Merging::Done(_)));
        let is_behind = goes_on && checkpoints.is_behind();
        let mut state = self.state.locked();
        (state.is_behind, state.purged) = (is_behind, checkpoints.purged());
        merged
    }

    /// See [`Checkpoints::set_conditions`].
    pub fn set_conditions(&self, conditions: Conditions) {
        self.state.locked().conditions = conditions;
    }

    /// See [`Checkpoints::note_healed`].
    pub fn note_healed(&self, found: Vec<Pair>) {
        self.state.locked().patch = Some(found);
    }

    /// See [`Checkpoints::purged`].
    pub fn purged(&self) -> LogIndex {
        self.state.locked().purged
    }

    /// Whether merges must catch up before the next checkpoint.
    pub fn is_behind(&self) -> bool {
        self.state.locked().is_behind
    }

    /// Whether more than `bytes` of changes are in memory, and a checkpoint is about to free them or
    /// keeps failing.
    pub fn has_backlog(&self, view: &View, bytes: u64) -> bool {
        Some(bytes) < view.unsaved_bytes()
            && (self.snapshots.is_writing() || self.is_behind() || self.snapshots.is_failing())
    }

    fn interrupt_merges(&self) -> MutexGuard<'_, Checkpoints> {
        self.state.locked().is_loading = true;
        let checkpoints = self.checkpoints.locked();
        let mut state = self.state.locked();
        (state.is_loading, state.purged) = (false, LogIndex(0));
        checkpoints
    }
}

fn corrupt(info: &SnapshotInfo, reason: &'static str) -> SnapshotError {
    SnapshotError::Damaged {
        path: info.path.clone(),
        offset: 0,
        reason,
    }
}
