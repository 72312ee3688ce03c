//! Tables: immutable files of sorted records, which hold a large state.
//!
//! ```text
//! content   block* · index
//! block     values · leaf
//! leaf      (shared key bytes · other key bytes · value length + 1, or 0 · those key bytes)*
//! index     XXH3-128 of the blocks · block count
//!           (length of the last key · length of the values · length of the leaf · last key)*
//!           Bloom filter
//! ```
//!
//! Lengths and counts are LEB128. A value length of 0 marks a tombstone. `pages` cuts the content
//! into checksummed pages and adds parity. Only the index is kept on the heap, so a lookup reads
//! one leaf and one value.

mod cursor;
mod files;
pub mod fuzzing;
mod index;
mod output;
mod pages;
mod stack;
mod writer;

pub(super) use files::TableFiles;
pub(super) use pages::STRIPE_BYTES;
pub(super) use stack::Stack;
pub(super) use writer::TableWriter;

use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use super::SnapshotError;
use crate::disk::File;
use crate::store::ReadError;
use index::Index;
use pages::Pages;

/// What a record costs in a table beside its key and value, at most.
const RECORD_BYTES: u64 = 8;

/// What a manifest says about a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    pub id: u64,
    /// Where the index begins and ends in the content.
    pub index: (u64, u64),
    /// The XXH3-128 of the index, which tells two tables with one id apart.
    pub digest: u128,
    /// The number of records, tombstones included.
    pub count: u64,
    /// The length of their keys and values.
    pub bytes: u64,
}

/// An open table.
pub(super) struct Table {
    pub summary: Summary,
    pages: Pages,
    index: Index,
}

impl Table {
    /// Reads and verifies the index, but no record.
    fn open(file: Box<dyn File>, path: &Path, summary: Summary) -> Result<Self, SnapshotError> {
        let (start, end) = summary.index;
        let damaged = |reason| SnapshotError::Damaged {
            path: path.to_owned(),
            offset: start,
            reason,
        };
        let length = file.length().map_err(SnapshotError::Disk)?;
        if end < start || length < end || end < summary.count {
            return Err(damaged("the table is shorter than its manifest says"));
        }
        let pages = Pages::new(file, path, summary.id, end);
        let bytes = pages.read(start..end)?;
        let index = Index::decode(&bytes, start).filter(|_| xxh3_128(&bytes) == summary.digest);
        Ok(Self {
            index: index.ok_or_else(|| damaged("the table's index does not match its manifest"))?,
            summary,
            pages,
        })
    }

    pub fn path(&self) -> &Path {
        self.pages.path()
    }

    pub fn file_bytes(&self) -> u64 {
        pages::file_bytes(self.summary.index.1)
    }

    /// The size that the merge policy compares with that of the live entries.
    pub fn weight(&self) -> u64 {
        weight(self.summary.count, self.summary.bytes)
    }

    /// The first page that did not verify. A merge must rewrite this table.
    pub fn flaw(&self) -> Option<&ReadError> {
        self.pages.flaw()
    }

    /// The first flaw that parity could not correct.
    pub fn damage(&self) -> Option<&ReadError> {
        self.pages.damage()
    }

    /// Reads one stripe from the device, bypassing the cache, and notes a flaw in it. Returns the
    /// number of bytes, which is 0 after the last stripe.
    pub fn check(&self, stripe: u64) -> Result<u64, SnapshotError> {
        self.pages.check(stripe)
    }
}

/// The size of `count` records with `bytes` of keys and values.
pub(super) fn weight(count: u64, bytes: u64) -> u64 {
    bytes.saturating_add(count.saturating_mul(RECORD_BYTES))
}

fn push_number(bytes: &mut Vec<u8>, mut number: u64) {
    while 0x80 <= number {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Takes a number of at most 35 bits off the front, so sums of them do not overflow.
fn take_number(bytes: &mut &[u8]) -> Option<usize> {
    let mut number = 0_u64;
    for shift in (0..35).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return usize::try_from(number).ok();
        }
    }
    None
}
