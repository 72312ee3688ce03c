//! A table's mirror: a second file with everything but the values.
//!
//! ```text
//! content   block* · the table's index · end of each block, u64 · zeros · trailer
//! block     the table's leaf · (XXH3-128 of the entry · copied bytes · those bytes)*
//! trailer   digest of the index, u128 · start of the index, u64 · tombstones, u64
//! ```
//!
//! The content has pages and parity like a table's, and ends with a page. Whatever happens to the
//! table, its keys can then be listed and overwritten, and a peer's copy of a value can be verified.
//! Only the values that unsealing needs are copied, because a sealed node cannot ask its peers.

use std::ops::Range;
use std::path::Path;

use super::output::PageOutput;
use super::pages::{PAYLOAD_BYTES, Pages, content_bytes};
use super::{Summary, push_number, take_number};
use crate::disk::File;
use crate::snapshot::SnapshotError;
use crate::snapshot::pace::Pace;
use crate::snapshot::temporary::TemporaryFile;
use crate::store::Sum;
use crate::types::Pair;

/// The prefixes of the keys whose values are copied.
const VITAL: [&str; 2] = ["core/", "sys/token/salt"];
const TRAILER_BYTES: u64 = 32;

pub(super) struct Mirror {
    pub pages: Pages,
    pub tombstones: u64,
    pub file_bytes: u64,
    index: Range<u64>,
    /// Where the trailer begins.
    end: u64,
}

pub(super) struct MirrorWriter {
    output: PageOutput,
    /// What follows the leaf of the block that is being written.
    hashes: Vec<u8>,
    ends: Vec<u8>,
    tombstones: u64,
}

/// Keeps a table's page from passing for its mirror's.
pub(super) fn page_id(table: u64) -> u64 {
    !table
}

impl Mirror {
    /// `None` if the file is not the mirror of that table, or its last page is lost.
    pub fn open(
        (file, file_bytes): (Box<dyn File>, u64),
        path: &Path,
        table: Summary,
    ) -> Result<Option<Self>, SnapshotError> {
        let length = content_bytes(file_bytes);
        let pages = Pages::new(Some((file, file_bytes)), path, page_id(table.id), length);
        let end = length.saturating_sub(TRAILER_BYTES);
        let trailer = match pages.read(end..length) {
            Err(error) if !error.is_about_content() => return Err(error),
            read => read.unwrap_or_default(),
        };
        let numbers = trailer.strip_prefix(&table.digest.to_le_bytes());
        let Some(&[start, tombstones]) = numbers.map(|it| it.as_chunks().0) else {
            return Ok(None);
        };
        let start = u64::from_le_bytes(start);
        Ok(Some(Self {
            pages,
            tombstones: u64::from_le_bytes(tombstones),
            file_bytes,
            index: start..start.saturating_add(table.index.1 - table.index.0),
            end,
        }))
    }

    pub fn index(&self) -> Option<Vec<u8>> {
        self.read(self.index.clone())
    }

    /// The leaf of a block, which has `length` bytes.
    pub fn leaf(&self, block: usize, length: u64) -> Option<Vec<u8>> {
        let start = self.block(block)?.start;
        self.read(start..start.checked_add(length)?)
    }

    /// The hash of a block's entry, and its value or nothing. Tombstones do not count in `number`.
    pub fn entry(&self, block: usize, leaf_bytes: u64, number: usize) -> Option<(Sum, Vec<u8>)> {
        let range = self.block(block)?;
        let all = self.read(range.start.checked_add(leaf_bytes)?..range.end)?;
        let mut rest = all.as_slice();
        let mut entries = std::iter::from_fn(|| {
            let (hash, later) = rest.split_first_chunk()?;
            rest = later;
            let length = take_number(&mut rest)?;
            Some((u128::from_le_bytes(*hash), rest.split_off(..length)?))
        });
        let (hash, copy) = entries.nth(number)?;
        Some((Sum(hash), copy.to_vec()))
    }

    fn block(&self, block: usize) -> Option<Range<u64>> {
        let end_of = |block: usize| {
            let start = self.index.end.checked_add(8 * block as u64)?;
            let bytes = self.read(start..start.checked_add(8)?)?;
            Some(u64::from_le_bytes(bytes.try_into().ok()?))
        };
        Some(block.checked_sub(1).map_or(Some(0), end_of)?..end_of(block)?)
    }

    fn read(&self, range: Range<u64>) -> Option<Vec<u8>> {
        (range.end <= self.end).then(|| self.pages.read(range).ok())?
    }
}

impl MirrorWriter {
    pub fn new(output: PageOutput) -> Self {
        Self {
            output,
            hashes: Vec::new(),
            ends: Vec::new(),
            tombstones: 0,
        }
    }

    /// `None` is a tombstone.
    pub fn add(&mut self, pair: Option<&Pair>) {
        let Some(pair) = pair else {
            return self.tombstones += 1;
        };
        let is_vital = (VITAL.iter()).any(|it| pair.key_bytes().starts_with(it.as_bytes()));
        let copy = if is_vital { pair.value() } else { &[] };
        self.hashes.extend(Sum::of(pair).0.to_le_bytes());
        push_number(&mut self.hashes, copy.len() as u64);
        self.hashes.extend_from_slice(copy);
    }

    pub fn end_block(&mut self, leaf: &[u8], pace: &mut Pace) -> Result<(), SnapshotError> {
        self.output.append(leaf, pace)?;
        self.output.append(&self.hashes, pace)?;
        self.hashes.clear();
        self.ends.extend(self.output.length().to_le_bytes());
        Ok(())
    }

    /// Returns the file, durable and verified.
    pub fn finish(
        mut self,
        index: &[u8],
        digest: u128,
        pace: &mut Pace,
    ) -> Result<TemporaryFile, SnapshotError> {
        let start = self.output.length();
        self.output.append(index, pace)?;
        self.output.append(&self.ends, pace)?;
        let length = self.output.length() + TRAILER_BYTES;
        let mut tail = vec![0; (length.next_multiple_of(PAYLOAD_BYTES as u64) - length) as usize];
        tail.extend(digest.to_le_bytes());
        tail.extend(
            [start, self.tombstones]
                .map(u64::to_le_bytes)
                .as_flattened(),
        );
        self.output.append(&tail, pace)?;
        self.output.finish(pace)
    }
}
