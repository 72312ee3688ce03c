//! Writes a cursor's records to a new table in bounded steps, and chooses the tables to merge.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::SnapshotError;
use super::pace::Pace;
use super::table::{self, Stack, Table, TableFiles, TableWriter};
use crate::disk::DiskError;
use crate::store::{Cursor, Merged, ReadError};
use crate::types::Pair;

/// A table is merged with all newer ones once they are this many times its size. Each byte is
/// then rewritten once each time the data above it grows fourfold.
const GROWTH: u64 = 3;
/// All tables are merged once overwritten and deleted records exceed the live ones divided by this.
const GARBAGE_DIVISOR: u64 = 2;
/// The same, on a disk that has less free space than the tables take.
const GARBAGE_DIVISOR_SHORT: u64 = 8;

/// A table that is being written from changes or from other tables.
pub(super) struct Merge {
    /// Empty for a checkpoint.
    pub inputs: Vec<Arc<Table>>,
    /// The tables below the new one. A tombstone stays only if one of them may have its key.
    older: Arc<Stack>,
    records: Merged,
    writer: TableWriter,
}

impl Merge {
    /// `records` yields at most `count_max` records.
    pub fn begin(
        files: &TableFiles,
        (mut records, count_max): (Merged, u64),
        inputs: &[Arc<Table>],
        older: &[Arc<Table>],
    ) -> Result<Self, SnapshotError> {
        records.seek(b"").map_err(unreadable)?;
        Ok(Self {
            inputs: inputs.to_vec(),
            older: Stack::new(older.to_vec()),
            records,
            writer: TableWriter::begin(files, count_max)?,
        })
    }

    /// Whether its inputs begin with the oldest table.
    pub fn is_full(&self) -> bool {
        self.older.tables().is_empty()
    }

    /// The weight of its inputs.
    pub fn weight(&self) -> u64 {
        self.inputs.iter().map(|table| table.weight()).sum()
    }

    /// Copies about `bytes`. Returns whether all records are written.
    pub fn step(&mut self, bytes: u64, pace: &mut Pace) -> Result<bool, SnapshotError> {
        let mut done = 0;
        while done < bytes {
            let pair = self.records.pair().map_err(unreadable)?;
            let Some(head) = self.records.head() else {
                return Ok(true);
            };
            if pair.is_some() || self.older.may_contain(head.key) {
                self.writer
                    .add(head.key, pair.as_ref().map(Pair::value), pace)?;
            }
            done += table::weight(1, (head.key.len() + head.value_bytes.unwrap_or(0)) as u64);
            self.records.advance().map_err(unreadable)?;
        }
        Ok(false)
    }

    /// Returns the new table, or `None` if no record is left.
    pub fn finish(
        self,
        files: &TableFiles,
        pace: &mut Pace,
    ) -> Result<Option<Arc<Table>>, SnapshotError> {
        assert!(self.records.head().is_none());
        self.writer.finish(files, pace)
    }
}

fn unreadable(error: ReadError) -> SnapshotError {
    let source = io::Error::other(error);
    SnapshotError::Disk(DiskError::new(
        "read",
        Path::new("a table to merge"),
        source,
    ))
}

/// Chooses adjacent tables to merge, none before `first`. `weights` are ordered from oldest to
/// newest, and `live` is the weight of the entries that they hold together. With `purges`, any dead
/// record is a reason to merge.
pub(super) fn choose(
    weights: &[u64],
    first: usize,
    (live, purges): (u64, bool),
    free: u64,
) -> Option<Range<usize>> {
    let sum = |from: usize| weights[from..].iter().fold(0, |a, b| b.saturating_add(a));
    let tolerated = match free < sum(0) {
        _ if purges => 0,
        true => live / GARBAGE_DIVISOR_SHORT,
        false => live / GARBAGE_DIVISOR,
    };
    let has_garbage = 1 < weights.len() && tolerated < sum(0).saturating_sub(live);
    if first == 0 && has_garbage && live.saturating_add(live / 16) < free {
        return Some(0..weights.len());
    }
    // Such a merge frees nothing, so it leaves as much space as it takes.
    let fits = |from: usize| sum(from) <= free / 2;
    let is_outgrown = |from: usize| weights[from] <= sum(from + 1) / GROWTH;
    let from = (first..weights.len().saturating_sub(1)).find(|it| is_outgrown(*it) && fits(*it));
    from.map(|from| from..weights.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds `count` tables of weight 100. Returns how often each byte was written, and the most
    /// tables that there were.
    fn grow(mut weights: Vec<u64>, count: u64, is_overwritten: bool) -> (u64, usize) {
        let (mut live, mut written, mut most) = (weights.iter().sum::<u64>(), 0, 0);
        for _ in 0..count {
            weights.push(100);
            written += 100;
            live += if is_overwritten { 0 } else { 100 };
            most = most.max(weights.len());
            while let Some(range) = choose(&weights, 0, (live, false), u64::MAX) {
                let merged = weights.drain(range).sum::<u64>().min(live);
                written += merged;
                weights.push(merged);
            }
            assert!(weights.iter().sum::<u64>() <= live + live / 2);
        }
        (written.div_ceil(100 * count), most)
    }

    #[test]
    fn writes_and_tables_grow_with_the_logarithm_of_the_state() {
        assert_eq!(grow(Vec::new(), 64, false), (4, 10));
        assert_eq!(grow(Vec::new(), 4096, false), (6, 19));
        assert_eq!(grow(vec![409_600], 20_000, true), (7, 18));
    }

    #[test]
    fn merge_needs_space_for_its_output() {
        assert_eq!(choose(&[1000, 10], 0, (800, false), 10_000), None);
        assert_eq!(choose(&[1000, 10], 0, (800, false), 900), Some(0..2));
        assert_eq!(choose(&[1000, 10], 0, (800, false), 800), None);
        assert_eq!(
            choose(&[900, 10, 10, 10, 10], 0, (940, false), 80),
            Some(1..5)
        );
        assert_eq!(choose(&[900, 10, 10, 10, 10], 0, (940, false), 79), None);
    }
}
