//! Incremental snapshots. A checkpoint writes the changes since the last one to a new table, and a
//! manifest that names all tables of the state. Merges keep the tables few.
//!
//! A table is durable before a manifest names it, and is removed only after the last such manifest.
//! A crash therefore leaves at most some unused files.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use super::format::Header;
use super::manifest::{Manifest, Part};
use super::merge::Merge;
use super::merge_policy::{self, Conditions, Usage};
use super::pace::{LogWrites, Pace};
use super::table::{Stack, Table, TableFiles, TableWriter};
use super::{SnapshotDirectory, SnapshotError, SnapshotInfo, TableCare};
use crate::disk::DiskError;
use crate::store::{self, Layered, Layers, Loss, Merged, Saved, Store, Sum, Tables, Totals, View};
use crate::types::{ClusterId, LogIndex, Pair};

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
    /// How the last merge of all tables began.
    major: Major,
    conditions: Conditions,
    /// The tables hold no value that was dead at this index.
    purged: LogIndex,
    /// What peers had in the lost ranges. It is set once no other value is lost.
    patch: Option<Vec<Pair>>,
    /// Newer tables hold every entry that the damaged ones have lost.
    is_healed: bool,
}

/// The start of a merge of all tables.
#[derive(Default)]
struct Major {
    /// The index of the state that its inputs hold.
    index: LogIndex,
    usage: Usage,
    headroom: u64,
    /// Its oldest input, for as long as that is on the disk.
    input: Weak<Table>,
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
            major: Major::default(),
            conditions: Conditions::default(),
            purged: LogIndex(0),
            patch: None,
            is_healed: false,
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
        (self.index, self.purged) = (index, LogIndex(0));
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
                writer.add(pair.key_bytes(), Some(&pair), &mut pace)?;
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
        let patch = self.patch.take();
        let mut is_healed = patch.is_some();
        let has_lost_range = |it: &Layered| it.losses().any(|it| matches!(it, Loss::Range(..)));
        let parts = view.parts().map(|entries| match &patch {
            Some(found) if has_lost_range(entries) => {
                self.rebuild(entries, found, &is_stopping).or_else(|_| {
                    is_healed = false;
                    self.save(entries, &is_stopping)
                })
            }
            _ => self.save(entries, &is_stopping),
        });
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
        self.is_healed |= is_healed;
        Ok(self.saved())
    }

    /// Says that the state has lost no value, and that `found` completes its lost ranges. The next
    /// checkpoint then begins to replace the damaged tables.
    pub fn note_healed(&mut self, found: Vec<Pair>) {
        self.patch = Some(found);
    }

    /// Sets what later merges go by.
    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.conditions = conditions;
    }

    /// The newest snapshot's tables hold no value that was dead at this index.
    #[must_use]
    pub fn purged(&self) -> LogIndex {
        self.purged
    }

    /// Whether merges must catch up before the next checkpoint.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.has_too_many_tables() || self.outrun_merge().is_some()
    }

    fn has_too_many_tables(&self) -> bool {
        // The inputs of a merge count as one, or a long merge would hold up every checkpoint.
        let merged: usize = self.merges.iter().map(|merge| merge.inputs.len() - 1).sum();
        self.has_more_tables_than(TABLES_MAX + merged)
    }

    /// The merge of all tables, if checkpoints have used more of its headroom than it has earned.
    /// Writers thus wait often and briefly, however long the merge takes.
    fn outrun_merge(&self) -> Option<usize> {
        let (then, (_, part)) = (self.major.usage, self.parts.first()?);
        let is_major = |it: &Merge| it.is_full() && part.stack.position(&it.inputs).is_some();
        let (position, now) = (self.merges.iter().position(is_major)?, part.usage());
        // A delete makes records dead, but takes no space.
        let freed = then.live_bytes.saturating_sub(now.live_bytes);
        let growth = now
            .dead_bytes
            .saturating_sub(then.dead_bytes.saturating_add(freed));
        let earned = u128::from(self.major.headroom) * u128::from(self.merges[position].done);
        (earned < u128::from(growth) * u128::from(then.live_bytes)).then_some(position)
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
        self.begin_merge().inspect_err(|_| self.is_healed = false)?;
        let smallest = (0..self.merges.len()).min_by_key(|it| self.merges[*it].weight());
        let outrun = self.outrun_merge().filter(|_| !self.has_too_many_tables());
        let Some(position) = outrun.or(smallest) else {
            return Ok(Merging::Idle);
        };
        let (mut merge, mut unhindered) = (self.merges.remove(position), Pace::unhindered());
        let pace = match outrun.is_some() || self.has_more_tables_than(TABLES_MAX) {
            true => &mut unhindered,
            false => &mut self.pace,
        };
        let has_ended = merge.step(bytes, pace);
        // The merge may have found another loss.
        self.is_healed &= has_ended.is_ok();
        if !has_ended? {
            self.merges.insert(position, merge);
            return Ok(Merging::Busy);
        }
        let state = self.parts.first().map(|(_, part)| &part.stack);
        let is_major = state.is_some_and(|it| it.position(&merge.inputs) == Some(0));
        let inputs = merge.inputs.clone();
        let output = merge.finish(self.directory.tables(), pace)?;
        self.replace(&inputs, output.as_ref())?;
        if is_major {
            self.purged = self.purged.max(self.major.index);
            // They read the replaced tables too, and would keep those on the disk.
            self.merges.clear();
        }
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

    /// Writes all of `entries` to one table. Fails unless they add up to the state's digest.
    fn rebuild(
        &self,
        entries: &Layered,
        found: &[Pair],
        is_stopping: impl Fn() -> bool,
    ) -> Result<(Saved, Part), SnapshotError> {
        let patched = || entries.patched(found).take_while(|_| !is_stopping());
        let mismatch = || self.given_up("the repaired entries do not match the state's digest");
        // Most patches of a busy cluster fail, and should not write a copy of the state first.
        if Totals::from_iter(patched()) != entries.totals() {
            return Err(mismatch());
        }
        if !Usage::of(&[], entries.totals()).fits(self.directory.free_bytes()) {
            return Err(self.given_up("the disk has no space for a copy of the state"));
        }
        let (files, pace) = (self.directory.tables(), &mut Pace::unhindered());
        let mut writer = TableWriter::begin(files, entries.totals().count)?;
        let mut totals = Totals::default();
        for pair in patched() {
            totals.add(&pair, Sum::of(&pair));
            writer.add(pair.key_bytes(), Some(&pair), pace)?;
        }
        if totals != entries.totals() {
            return Err(mismatch());
        }
        let stack = Stack::new(Vec::from_iter(writer.finish(files, pace)?));
        Ok((entries.saved_in(stack.clone()), Part { totals, stack }))
    }

    fn begin_merge(&mut self) -> Result<(), SnapshotError> {
        for (number, (_, part)) in self.parts.iter().enumerate() {
            let (index, shared) = self.shared(part);
            if number == 0 && shared.usage().dead_bytes == 0 {
                self.purged = self.purged.max(index);
            }
            let Some(range) = self.choose(part, (index, &shared)) else {
                continue;
            };
            if (number, range.start) == (0, 0) {
                let (usage, is_all) = (part.usage(), shared.stack.tables().len() <= range.end);
                self.major = Major {
                    index: if is_all { index } else { LogIndex(0) },
                    usage,
                    headroom: usage.headroom(&self.conditions),
                    input: Arc::downgrade(&part.stack.tables()[0]),
                };
            }
            let totals = [&shared, part]
                .into_iter()
                .find(|it| range == (0..it.stack.tables().len()))
                .map(|it| it.totals);
            let mut merge = begin(self.directory.tables(), part.stack.tables(), range)?;
            if let Some(totals) = totals.filter(|_| !self.conditions.is_inconsistent) {
                merge.expect(totals);
            }
            // A merge of all tables replaces the smaller ones, instead of waiting for them.
            let is_input = |it: &Arc<Table>| merge.inputs.iter().any(|own| Arc::ptr_eq(own, it));
            self.merges.retain(|it| !it.inputs.iter().any(is_input));
            self.merges.push(merge);
            break;
        }
        self.is_healed &= self.parts.iter().any(|it| it.1.stack.damage().is_some());
        Ok(())
    }

    /// The first tables of `part` that the older manifest has too, and the index of their state.
    /// A merge of any others would leave its inputs on disk.
    fn shared(&self, part: &Part) -> (LogIndex, Part) {
        let is_shared = |older: &&Part| part.stack.position(older.stack.tables()) == Some(0);
        let manifests = self.directory.manifests();
        let mut shared = manifests.iter().filter_map(|manifest| {
            let older = manifest.parts.iter().find(is_shared)?;
            Some((manifest.header.meta.index, older.clone()))
        });
        shared.next().unwrap_or_else(|| (self.index, part.clone()))
    }

    /// The tables of `part` that a new merge should take.
    fn choose(&self, part: &Part, (index, shared): (LogIndex, &Part)) -> Option<Range<usize>> {
        let (tables, free) = (part.stack.tables(), self.directory.free_bytes());
        let is_merging = |table: &Arc<Table>| {
            let mut inputs = self.merges.iter().flat_map(|merge| &merge.inputs);
            inputs.any(|input| Arc::ptr_eq(input, table))
        };
        let is_taken = |table: &Arc<Table>| table.damage().is_some() || is_merging(table);
        // The newer tables hide the lost records, so the merge does not read those.
        if let Some(damaged) = tables.iter().position(|it| it.damage().is_some())
            && self.is_healed
            && !tables[damaged..].iter().any(is_merging)
            && (part.usage().fits(free)
                || Usage::of(&tables[damaged..], Totals::default()).dead_bytes < free)
        {
            return Some(damaged..tables.len());
        }
        let needs_rewrite =
            |it: &Arc<Table>| it.needs_rewrite() && !is_taken(it) && it.file_bytes() < free;
        if let Some(flawed) = tables.iter().position(needs_rewrite) {
            return Some(flawed..flawed + 1);
        }
        let weights = Vec::from_iter(shared.stack.tables().iter().map(|it| it.weight()));
        let first = tables.iter().rposition(is_taken).map_or(0, |last| last + 1);
        let (usage, purge) = (shared.usage(), self.conditions.purge);
        // Under load the newest checkpoint counts too, or the merge would begin late.
        let is_due = usage.is_wasteful(&self.conditions)
            || self.purged < purge && purge <= index
            || usage.live_bytes / 4 < usage.dead_bytes
                && part.usage().is_wasteful(&self.conditions);
        let is_blocked =
            tables.first().is_some_and(is_merging) || tables.iter().any(|it| it.damage().is_some());
        if is_due && 0 < usage.dead_bytes && usage.fits(free) && !is_blocked {
            // A third copy of the state waits for the first to go, unless a view keeps that long.
            let is_replaced = |it: Arc<Table>| !tables.iter().any(|own| Arc::ptr_eq(own, &it));
            if self.major.input.upgrade().is_some_and(is_replaced) && part.usage().can_wait() {
                return None;
            }
            return Some(0..weights.len());
        }
        merge_policy::outgrown(&weights, first, free)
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
