//! Writes a cursor's records to a new table in bounded steps.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::SnapshotError;
use super::pace::Pace;
use super::table::{self, Stack, Table, TableFiles, TableWriter};
use crate::disk::DiskError;
use crate::store::{Cursor, MISMATCH, Merged, ReadError, Sum, Totals};

/// A table that is being written from changes or from other tables.
pub(super) struct Merge {
    /// Empty for a checkpoint.
    pub inputs: Vec<Arc<Table>>,
    /// The tables below the new one. A tombstone stays only if one of them may have its key.
    older: Arc<Stack>,
    records: Merged,
    writer: TableWriter,
    /// The weight of the records that it has passed.
    pub done: u64,
    /// What all entries must add up to, and what those so far do. Only a merge of all tables of a
    /// state knows that.
    totals: Option<(Totals, Totals)>,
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
            done: 0,
            totals: None,
        })
    }

    /// Makes [`Self::finish`] fail unless the entries add up to `totals`.
    pub fn expect(&mut self, totals: Totals) {
        assert!(self.is_full());
        assert_eq!(self.done, 0);
        self.totals = Some((totals, Totals::default()));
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
        let end = self.done.saturating_add(bytes);
        while self.done < end {
            let pair = self.records.pair().map_err(unreadable)?;
            let Some(head) = self.records.head() else {
                return Ok(true);
            };
            if pair.is_some() || self.older.may_contain(head.key) {
                self.writer.add(head.key, pair.as_ref(), pace)?;
            }
            if let Some(((_, found), pair)) = self.totals.as_mut().zip(pair) {
                found.add(&pair, Sum::of(&pair));
            }
            self.done += table::weight(1, (head.key.len() + head.value_bytes.unwrap_or(0)) as u64);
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
        if self
            .totals
            .is_some_and(|(expected, found)| expected != found)
        {
            self.inputs.iter().for_each(|table| table.suspect());
            return Err(unreadable(ReadError(MISMATCH.into())));
        }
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
