//! Writes one table, record by record.

use std::sync::Arc;

use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::index::{Index, hash};
use super::mirror::MirrorWriter;
use super::output::PageOutput;
use super::{Summary, Table, TableFiles, push_number};
use crate::snapshot::SnapshotError;
use crate::snapshot::pace::Pace;
use crate::types::Pair;

/// A block ends when its leaf has this many bytes and records. The second bound keeps the index
/// small if keys are long.
const LEAF_BYTES: usize = 1024;
const LEAF_RECORDS_MIN: usize = 16;
/// It also ends at this many bytes of values, which a scan reads at once.
const VALUES_BYTES: u64 = 256 << 10;

/// Dropping it before [`Self::finish`] removes its files.
pub(in crate::snapshot) struct TableWriter {
    id: u64,
    output: PageOutput,
    mirror: MirrorWriter,
    index: Index,
    /// Of the blocks.
    digest: Box<Xxh3>,
    last_key: Vec<u8>,
    leaf: Vec<u8>,
    leaf_records: usize,
    block_start: u64,
    count: u64,
    bytes: u64,
}

impl TableWriter {
    /// `count_max` sizes the Bloom filter.
    pub fn begin(files: &TableFiles, count_max: u64) -> Result<Self, SnapshotError> {
        let (id, output, mirror) = files.create()?;
        Ok(Self {
            id,
            output,
            mirror: MirrorWriter::new(mirror),
            index: Index::new(count_max),
            digest: Box::default(),
            last_key: Vec::new(),
            leaf: Vec::new(),
            leaf_records: 0,
            block_start: 0,
            count: 0,
            bytes: 0,
        })
    }

    /// Adds an entry, or a tombstone if `pair` is `None`. Keys must ascend.
    pub fn add(
        &mut self,
        key: &[u8],
        pair: Option<&Pair>,
        pace: &mut Pace,
    ) -> Result<(), SnapshotError> {
        if 0 < self.count && key <= self.last_key.as_slice() {
            return Err(self
                .output
                .failed("the records of a new table are out of order"));
        }
        self.mirror.add(pair);
        let value = pair.map(Pair::value);
        let shared = key.iter().zip(&self.last_key).take_while(|(a, b)| a == b);
        let shared = shared.count();
        push_number(&mut self.leaf, shared as u64);
        push_number(&mut self.leaf, (key.len() - shared) as u64);
        push_number(&mut self.leaf, value.map_or(0, |it| it.len() as u64 + 1));
        self.leaf.extend_from_slice(&key[shared..]);
        self.leaf_records += 1;
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(&key[shared..]);
        self.index.add_key(hash(key));
        let value = value.unwrap_or_default();
        self.count += 1;
        self.bytes += (key.len() + value.len()) as u64;
        self.digest.update(value);
        self.output.append(value, pace)?;
        let is_leaf_full = LEAF_BYTES <= self.leaf.len() && LEAF_RECORDS_MIN <= self.leaf_records;
        if is_leaf_full || VALUES_BYTES <= self.output.length() - self.block_start {
            self.end_block(pace)?;
        }
        Ok(())
    }

    /// Publishes the table under its final name, durably. `None` if it has no records.
    pub fn finish(
        mut self,
        files: &TableFiles,
        pace: &mut Pace,
    ) -> Result<Option<Arc<Table>>, SnapshotError> {
        if self.count == 0 {
            return Ok(None);
        }
        if 0 < self.leaf_records {
            self.end_block(pace)?;
        }
        self.index.shrink_filter(self.count);
        let index = self.index.encode(self.digest.digest128());
        drop(self.index);
        self.output.append(&index, pace)?;
        let summary = Summary {
            id: self.id,
            index: (self.block_start, self.output.length()),
            digest: xxh3_128(&index),
            count: self.count,
            bytes: self.bytes,
        };
        let mirror = self.mirror.finish(&index, summary.digest, pace)?;
        drop(index);
        let table = self.output.finish(pace)?;
        files.publish(table, mirror, summary).map(Some)
    }

    fn end_block(&mut self, pace: &mut Pace) -> Result<(), SnapshotError> {
        let values_end = self.output.length();
        self.digest.update(&self.leaf);
        self.output.append(&self.leaf, pace)?;
        self.mirror.end_block(&self.leaf, pace)?;
        self.block_start = self.output.length();
        self.index
            .add_block(&self.last_key, values_end, self.block_start);
        self.leaf.clear();
        self.leaf_records = 0;
        Ok(())
    }
}
