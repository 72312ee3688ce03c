//! Incremental snapshots. A checkpoint writes the changes since the last one to a new table, and a
//! manifest that names all tables of the state. Merges keep the tables few.
//!
//! A table is durable before a manifest names it, and is removed only after the last such manifest.
//! A crash therefore leaves at most some unused files.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::format::Header;
use super::manifest::{Manifest, Part};
use super::merge::{self, Merge};
use super::pace::{LogWrites, Pace};
use super::table::{self, Stack, Table, TableFiles, TableWriter};
use super::{SnapshotDirectory, SnapshotError, SnapshotInfo, TableCare};
use crate::disk::DiskError;
use crate::store::{self, Layered, Layers, Merged, Saved, Store, Sum, Tables, Totals, View};
use crate::types::{ClusterId, LogIndex};

/// A checkpoint checks this often whether the node is stopping.
const STEP_BYTES: u64 = 1 << 20;
/// A larger checkpoint is not throttled, because changes pile up in memory behind it.
const THROTTLED_BYTES_MAX: u64 = 8 << 20;
/// With more tables than this, merges are not throttled. See also [`Checkpoints::is_behind`].
const TABLES_MAX: usize = 32;

/// The only writer of a folder's tables and manifests. Every method blocks.
pub struct Checkpoints {
    directory: SnapshotDirectory,
    pace: Pace,
    /// The index of the last checkpoint that was written or loaded.
    index: LogIndex,
    /// Its parts. The next checkpoint continues them, even if their manifest was quarantined.
    parts: Vec<(Saved, Part)>,
    /// The smallest runs first, so that a long merge holds up no other. If the newest did, a small
    /// one could wait for all the data after it, and then cause that to be rewritten again.
    merges: Vec<Merge>,
    /// The next merge takes all tables if any record is dead.
    purges: bool,
}

/// What a step of merging came to.
pub enum Merging {
    /// No merge is due.
    Idle,
    /// There is more to do.
    Busy,
    /// A merge ended, and the store should use these tables now.
    Done(Vec<Saved>),
}

impl Checkpoints {
    /// Throttles its writes while `log_writes` grows.
    #[must_use]
    pub fn new(directory: SnapshotDirectory, log_writes: Option<LogWrites>) -> Self {
        Self {
            directory,
            pace: log_writes.map_or_else(Pace::unhindered, Pace::beside),
            index: LogIndex(0),
            parts: Vec::new(),
            merges: Vec::new(),
            purges: false,
        }
    }

    /// Opens the state of a manifest without reading its entries. `None` for a full snapshot.
    pub fn load(&mut self, info: &SnapshotInfo) -> Option<Store> {
        let manifest = self.directory.manifest(&info.path)?;
        self.reset(info.meta.index);
        let loaded = |part: &Part| (Saved::loaded(part.totals, part.stack.clone()), part.clone());
        self.parts = manifest.parts.iter().map(loaded).collect();
        Some(store::from_tables(&info.meta, &info.state, &self.saved()))
    }

    /// Notes a full snapshot, after which the tables of earlier states are not continued.
    pub fn note_full(&mut self, index: LogIndex) {
        if self.index < index {
            self.reset(index);
        }
    }

    /// Forgets the tables, because the store now holds the state at `index` in memory.
    pub fn reset(&mut self, index: LogIndex) {
        self.index = index;
        self.parts.clear();
        self.merges.clear();
    }

    /// Copies a full snapshot into tables, and then replaces its file with a manifest. Calls
    /// `count` for each record.
    ///
    /// # Errors
    /// The snapshot is corrupt, or the disk failed. The file is then unchanged.
    pub fn import(&mut self, info: &SnapshotInfo, count: impl Fn()) -> Result<(), SnapshotError> {
        self.merges.clear();
        if !self.directory.has_room_to_import(info) {
            let full = DiskError::new(
                "copy into tables",
                &info.path,
                io::ErrorKind::StorageFull.into(),
            );
            return Err(SnapshotError::Disk(full));
        }
        let (files, mut pace) = (self.directory.tables(), Pace::unhindered());
        let mut records = self.directory.reader(info)?.peekable();
        let mut parts = Vec::new();
        for (is_staged, announced) in [
            (false, info.state.entry_count),
            (true, info.state.staged_count),
        ] {
            let mut writer = TableWriter::begin(files, announced.min(info.bytes))?;
            let mut totals = Totals::default();
            while let Some(record) =
                records.next_if(|it| !matches!(it, Ok(it) if it.staged != is_staged))
            {
                let pair = record?.pair;
                totals.add(&pair, Sum::of(&pair));
                writer.add(pair.key_bytes(), Some(pair.value()), &mut pace)?;
                count();
            }
            let stack = Stack::new(Vec::from_iter(writer.finish(files, &mut pace)?));
            parts.push(Part { totals, stack });
        }
        parts.truncate(1 + usize::from(info.state.restore.is_some()));
        let header = Header {
            cluster: info.cluster,
            meta: info.meta.clone(),
            state: info.state,
        };
        self.directory
            .publish_manifest(Manifest::new(header, parts))
    }

    /// Saves `view`, which must be incremental, and returns what the store can drop from memory.
    ///
    /// # Errors
    /// The disk failed, the node is stopping, or a loaded snapshot has replaced this state.
    pub fn write(
        &mut self,
        cluster: ClusterId,
        view: &View,
        is_stopping: impl Fn() -> bool,
    ) -> Result<Vec<Saved>, SnapshotError> {
        if view.applied_index() < self.index {
            return Err(self.given_up("a newer snapshot was installed"));
        }
        self.directory
            .tables()
            .enable()
            .map_err(SnapshotError::Disk)?;
        let parts = view.parts().map(|entries| self.save(entries, &is_stopping));
        let parts: Vec<(Saved, Part)> = parts.collect::<Result<_, _>>()?;
        let header = Header {
            cluster,
            meta: view.meta(),
            state: view.header(),
        };
        let named = parts.iter().map(|(_, part)| part.clone()).collect();
        self.directory
            .publish_manifest(Manifest::new(header, named))?;
        (self.index, self.parts) = (view.applied_index(), parts);
        Ok(self.saved())
    }

    /// Asks for a merge of all tables, which removes overwritten and deleted values from the disk.
    pub fn purge_dead_records(&mut self) {
        self.purges = true;
    }

    /// Whether merges must catch up before the next checkpoint.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        // The inputs of a merge count as one, or a long merge would hold up every checkpoint.
        let merged: usize = self.merges.iter().map(|merge| merge.inputs.len() - 1).sum();
        self.has_more_tables_than(TABLES_MAX + merged)
    }

    fn has_more_tables_than(&self, count: usize) -> bool {
        let mut parts = self.parts.iter();
        parts.any(|(_, part)| count < part.stack.tables().len())
    }

    /// Merges about `bytes` of records.
    ///
    /// # Errors
    /// An input is corrupt or the disk failed. The unfinished merge is discarded.
    pub fn merge(&mut self, bytes: u64) -> Result<Merging, SnapshotError> {
        let is_current = |merge: &Merge| {
            let mut parts = self.parts.iter();
            parts.any(|(_, part)| part.stack.position(&merge.inputs).is_some())
        };
        self.merges.retain(is_current);
        let due = self
            .parts
            .iter()
            .find_map(|(_, part)| Some((part, self.choose(part)?)));
        if let Some((part, range)) = due {
            let merge = begin(self.directory.tables(), part.stack.tables(), range)?;
            self.merges.push(merge);
        }
        let weights = self.merges.iter().map(Merge::weight).enumerate();
        let Some((position, _)) = weights.min_by_key(|(_, weight)| *weight) else {
            self.purges = false;
            return Ok(Merging::Idle);
        };
        let mut merge = self.merges.remove(position);
        self.purges &= !merge.is_full();
        let mut unhindered = Pace::unhindered();
        let pace = match self.has_more_tables_than(TABLES_MAX) {
            true => &mut unhindered,
            false => &mut self.pace,
        };
        if !merge.step(bytes, pace)? {
            self.merges.insert(position, merge);
            return Ok(Merging::Busy);
        }
        let inputs = merge.inputs.clone();
        let output = merge.finish(self.directory.tables(), pace)?;
        self.replace(&inputs, output.as_ref())?;
        Ok(Merging::Done(self.saved()))
    }

    /// Writes the changes of one part on top of its tables.
    fn save(
        &mut self,
        entries: &Layered,
        is_stopping: impl Fn() -> bool,
    ) -> Result<(Saved, Part), SnapshotError> {
        let base = self
            .parts
            .iter()
            .find(|(saved, _)| entries.continues(saved));
        if base.is_none() && entries.unsaved_bytes().is_some() {
            return Err(self.given_up("another snapshot was loaded"));
        }
        let mut tables = base.map_or_else(Vec::new, |(_, part)| part.stack.tables().to_vec());
        let changes = entries.changes_since(base.map(|(saved, _)| saved));
        let files = self.directory.tables();
        let mut merge = Merge::begin(
            files,
            (changes, entries.recent_count() as u64),
            &[],
            &tables,
        )?;
        let mut unhindered = Pace::unhindered();
        let pace = match entries.unsaved_bytes() {
            Some(..=THROTTLED_BYTES_MAX) => &mut self.pace,
            _ => &mut unhindered,
        };
        while !merge.step(STEP_BYTES, pace)? {
            if is_stopping() {
                return Err(self.given_up("the node is being sealed"));
            }
        }
        tables.extend(merge.finish(files, pace)?);
        let (totals, stack) = (entries.totals(), Stack::new(tables));
        Ok((entries.saved_in(stack.clone()), Part { totals, stack }))
    }

    /// The tables of `part` that a new merge should take.
    fn choose(&self, part: &Part) -> Option<Range<usize>> {
        let tables = part.stack.tables();
        let is_taken = |table: &Arc<Table>| {
            let mut inputs = self.merges.iter().flat_map(|merge| &merge.inputs);
            table.damage().is_some() || inputs.any(|input| Arc::ptr_eq(input, table))
        };
        let free = self.directory.free_bytes();
        let needs_repair =
            |it: &Arc<Table>| it.flaw().is_some() && !is_taken(it) && it.file_bytes() < free;
        if let Some(flawed) = tables.iter().position(needs_repair) {
            return Some(flawed..flawed + 1);
        }
        // Only tables that the older manifest has too, or it would keep the inputs on disk.
        let manifests = self.directory.manifests();
        let mut older = manifests.iter().flat_map(|manifest| &manifest.parts);
        let shared = older.find(|older| part.stack.position(older.stack.tables()) == Some(0));
        let Part { totals, stack } = shared.unwrap_or(part);
        let weights: Vec<u64> = stack.tables().iter().map(|it| it.weight()).collect();
        let first = tables.iter().rposition(is_taken).map_or(0, |last| last + 1);
        let live = table::weight(totals.count, totals.bytes);
        merge::choose(&weights, first, (live, self.purges), free)
    }

    /// Puts a merge's output in place of its inputs, in every manifest that has them.
    fn replace(
        &mut self,
        inputs: &[Arc<Table>],
        output: Option<&Arc<Table>>,
    ) -> Result<(), SnapshotError> {
        let replace = |part: &mut Part| {
            let stack = part.stack.replacing(inputs, output);
            stack.map(|stack| part.stack = stack).is_some()
        };
        for manifest in self.directory.manifests() {
            let mut parts = manifest.parts.clone();
            if parts.iter_mut().any(replace) {
                // The state is the same, so a transfer's plan stays valid.
                let (header, plan) = (manifest.header.clone(), Arc::clone(&manifest.plan));
                self.directory.publish_manifest(Arc::new(Manifest {
                    header,
                    parts,
                    plan,
                }))?;
            }
        }
        for (saved, part) in &mut self.parts {
            if replace(part) {
                *saved = saved.moved_to(part.stack.clone());
            }
        }
        Ok(())
    }

    fn saved(&self) -> Vec<Saved> {
        self.parts.iter().map(|(saved, _)| saved.clone()).collect()
    }

    fn given_up(&self, reason: &'static str) -> SnapshotError {
        let (path, reason) = (self.directory.path(), io::Error::other(reason));
        SnapshotError::Disk(DiskError::new("write a checkpoint in", path, reason))
    }
}

fn begin(
    files: &TableFiles,
    tables: &[Arc<Table>],
    range: Range<usize>,
) -> Result<Merge, SnapshotError> {
    let (older, inputs) = (&tables[..range.start], &tables[range]);
    let records = Merged::new(Stack::new(inputs.to_vec()).cursors());
    let count = inputs.iter().map(|table| table.summary.count).sum();
    Merge::begin(files, (records, count), inputs, older)
}

#[cfg(test)]
mod tests;
