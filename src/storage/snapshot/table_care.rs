//! What a node asks about a folder's tables without waiting for [`Checkpoints`](super::Checkpoints).

use std::path::{Path, PathBuf};

use super::manifest::Manifest;
use super::merge_policy::file_bytes_max;
use super::{SnapshotDirectory, SnapshotError, SnapshotInfo, StagedSnapshot, Usage};
use crate::disk::{Disk, DiskResult};
use crate::store::{self, ReadError, Saved, Store, Totals};
use crate::types::LogIndex;

/// Methods of [`SnapshotDirectory`] that are not part of the public API.
pub trait TableCare {
    /// As [`SnapshotDirectory::prune`], but also keeps the snapshots after `applied`. The node has
    /// received those, and must still load them.
    fn prune_loaded(&self, keep: usize, applied: LogIndex) -> Result<(), SnapshotError>;

    /// Whether this folder has switched to tables.
    fn has_enabled_tables(&self) -> bool;

    /// Switches it, durably.
    fn enable_tables(&self) -> Result<(), SnapshotError>;

    /// Whether a snapshot is a manifest.
    fn is_manifest(&self, info: &SnapshotInfo) -> bool;

    /// Whether a snapshot needs a table that is corrupt beyond local repair.
    fn needs_damaged_table(&self, info: &SnapshotInfo) -> bool;

    /// As [`SnapshotDirectory::verify`], but a manifest passes although it has lost entries. It
    /// still has the rest, so it must not be quarantined.
    fn verify_loadable(&self, info: &SnapshotInfo) -> Result<(), SnapshotError>;

    /// What the newest snapshot's tables hold, if `live` are the totals of the state. `None` unless
    /// it is a manifest.
    fn usage(&self, live: Totals) -> Option<Usage>;

    /// The number of open tables, and the length of their files. It does not ask the disk.
    fn table_files(&self) -> (usize, u64);

    /// How many stripes of the open tables have lost a page. It grows as reads find them.
    fn lost_stripes(&self) -> usize;

    /// Notes a flaw in each table whose file was deleted. Returns whether the newest snapshot's was.
    fn notice_deleted_files(&self) -> Result<bool, SnapshotError>;

    /// Removes the quarantined files and the one kept for reuse. Returns the other files that no
    /// snapshot needs, which a view, a merge or a transfer still uses.
    fn remove_leftovers(&self) -> Result<Vec<PathBuf>, SnapshotError>;

    /// The tables in which a page did not verify, with the first flaw of each.
    fn flawed_tables(&self) -> Vec<(PathBuf, ReadError)>;

    /// All files that a copy of this snapshot needs.
    fn files_of(&self, info: &SnapshotInfo) -> Vec<PathBuf>;

    /// The disk space that removing `info` would free, if only `kept` stays.
    fn bytes_beyond(&self, info: &SnapshotInfo, kept: &SnapshotInfo) -> u64;

    /// Removes the tables that nothing uses. Blocks.
    fn remove_unused_tables(&self) -> Result<(), SnapshotError>;

    /// Says that the node has a valid state, so the quarantined manifests' tables may go.
    fn release_quarantined(&self);

    /// Whether the disk has space to copy this full snapshot into tables.
    fn has_room_to_import(&self, info: &SnapshotInfo) -> bool;

    /// What opens of the newest quarantined manifest. It may be incomplete or outdated,
    /// but it usually has the keys that a node needs to unseal and ask its peers for repair.
    fn remnant(&self) -> Option<Store>;

    /// Whether a merge, a transfer or a scan has found, since the last call, that the tables do
    /// not add up to their state's digest.
    fn take_suspicion(&self) -> bool;

    /// Publishes `staged`, and then moves all other snapshots and all tables to `folder`. After
    /// a crash at any step, some snapshot is complete. Blocks.
    fn replace_all(&self, staged: StagedSnapshot, folder: &Path) -> Result<(), SnapshotError>;
}

impl TableCare for SnapshotDirectory {
    fn prune_loaded(&self, keep: usize, applied: LogIndex) -> Result<(), SnapshotError> {
        self.prune_through(keep, applied)
    }

    fn has_enabled_tables(&self) -> bool {
        self.tables().is_enabled()
    }

    fn enable_tables(&self) -> Result<(), SnapshotError> {
        self.tables().enable().map_err(SnapshotError::Disk)
    }

    fn is_manifest(&self, info: &SnapshotInfo) -> bool {
        self.manifest(&info.path).is_some()
    }

    fn needs_damaged_table(&self, info: &SnapshotInfo) -> bool {
        let manifest = self.manifest(&info.path);
        manifest.is_some_and(|manifest| manifest.damage().is_some())
    }

    fn verify_loadable(&self, info: &SnapshotInfo) -> Result<(), SnapshotError> {
        self.verify_listing(&info.path).map(drop)
    }

    fn usage(&self, live: Totals) -> Option<Usage> {
        let manifest = self.manifest(&self.newest()?.path)?;
        Some(Usage::of(manifest.parts.first()?.stack.tables(), live))
    }

    fn table_files(&self) -> (usize, u64) {
        let all = self.tables().all();
        (all.len(), all.iter().map(|table| table.file_bytes()).sum())
    }

    fn lost_stripes(&self) -> usize {
        self.tables().all().iter().map(|it| it.lost_stripes()).sum()
    }

    fn notice_deleted_files(&self) -> Result<bool, SnapshotError> {
        self.tables().check_names().map_err(SnapshotError::Disk)?;
        let exists = self
            .newest()
            .map_or(Ok(true), |it| self.disk().exists(&it.path));
        Ok(!exists.map_err(SnapshotError::Disk)?)
    }

    fn remove_leftovers(&self) -> Result<Vec<PathBuf>, SnapshotError> {
        self.remove_broken().and_then(|()| self.give_up_used())?;
        let names = self.disk().list(self.path()).map_err(SnapshotError::Disk)?;
        let needed = Vec::from_iter(self.all().iter().flat_map(|info| self.files_of(info)));
        let is_own = |name: &&String| {
            [".tmp", ".tbl", ".keys", ".snap"]
                .iter()
                .any(|it| name.ends_with(it))
        };
        let paths = names.iter().filter(is_own).map(|it| self.path().join(it));
        Ok(paths.filter(|path| !needed.contains(path)).collect())
    }

    fn flawed_tables(&self) -> Vec<(PathBuf, ReadError)> {
        let tables = self.tables().all().into_iter();
        let flawed = tables.filter_map(|it| Some((it.path().to_owned(), it.flaw()?.clone())));
        flawed.collect()
    }

    fn files_of(&self, info: &SnapshotInfo) -> Vec<PathBuf> {
        let mut files = vec![info.path.clone()];
        if let Some(manifest) = self.manifest(&info.path) {
            files.extend(
                manifest
                    .tables()
                    .flat_map(|it| it.paths())
                    .map(PathBuf::from),
            );
        }
        files.extend(self.has_enabled_tables().then(|| self.tables().marker()));
        files
    }

    fn bytes_beyond(&self, info: &SnapshotInfo, kept: &SnapshotInfo) -> u64 {
        let Some(manifest) = self.manifest(&info.path) else {
            return info.bytes;
        };
        let kept = self.files_of(kept);
        let own = manifest
            .tables()
            .filter(|it| kept.iter().all(|kept| kept != it.path()));
        own.map(|table| table.file_bytes()).sum()
    }

    fn remove_unused_tables(&self) -> Result<(), SnapshotError> {
        match self.may_need_quarantined() {
            true => Ok(()),
            false => self.tables().remove_unused().map_err(SnapshotError::Disk),
        }
    }

    fn release_quarantined(&self) {
        self.set_may_need_quarantined(false);
    }

    fn has_room_to_import(&self, info: &SnapshotInfo) -> bool {
        let count = info.entries();
        file_bytes_max(count, info.bytes) <= self.free_bytes()
    }

    fn remnant(&self) -> Option<Store> {
        let opened = self.broken().into_iter().filter_map(|broken| {
            let (file, _) = self.open_file(&broken.path).ok()?;
            Manifest::read_with(&*file, &broken.path, &|it| Ok(self.tables().open(it).ok())).ok()
        });
        let manifest = opened.max_by_key(|manifest| manifest.header.meta.index)?;
        let parts = manifest.parts.iter();
        let parts: Vec<Saved> = parts
            .map(|it| Saved::loaded(it.totals, it.stack.clone()))
            .collect();
        Some(store::from_tables(
            &manifest.header.meta,
            &manifest.header.state,
            &parts,
        ))
    }

    fn take_suspicion(&self) -> bool {
        let tables = self.tables().all().into_iter();
        0 < tables.filter(|table| table.take_suspicion()).count()
    }

    fn replace_all(&self, staged: StagedSnapshot, folder: &Path) -> Result<(), SnapshotError> {
        let (disk, failed) = (&**self.disk(), SnapshotError::Disk);
        let aside = |path: &Path| folder.join(path.file_name().unwrap_or_default());
        disk.create_dir_all(folder).map_err(failed)?;
        let position = |info: &SnapshotInfo| (info.meta.index, info.meta.term);
        // The new file takes its name, and there must be no moment without either.
        for same in (self.all().iter()).filter(|it| position(it) == position(staged.info())) {
            copy(disk, &same.path, &aside(&same.path)).map_err(failed)?;
        }
        let kept = self.publish(staged)?;
        for path in self.unlist_except(&kept) {
            if disk.exists(&path).map_err(failed)? {
                disk.rename(&path, &aside(&path)).map_err(failed)?;
            }
        }
        let sync = || (disk.sync_dir(folder)).and_then(|()| disk.sync_dir(self.path()));
        let moved = sync().and_then(|()| self.tables().move_all(folder));
        moved.and_then(|()| sync()).map_err(failed)
    }
}

fn copy(disk: &dyn Disk, from: &Path, to: &Path) -> DiskResult<()> {
    let (source, mut target, mut buffer) = (disk.open(from)?, disk.create(to)?, vec![0; 1 << 20]);
    let length = source.length()?;
    for offset in (0..length).step_by(buffer.len()) {
        buffer.truncate(usize::try_from(length - offset).unwrap_or(usize::MAX));
        source.read_at(offset, &mut buffer)?;
        target.write_at(offset, &buffer)?;
    }
    target.sync()
}
