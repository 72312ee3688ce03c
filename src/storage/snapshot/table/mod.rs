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
//! one leaf and one value. A `mirror` has a second copy of all but the values.

mod cursor;
mod files;
pub mod fuzzing;
mod index;
mod mirror;
mod output;
mod pages;
mod stack;
mod writer;

pub(super) use files::TableFiles;
pub(super) use pages::STRIPE_BYTES;
pub(super) use stack::Stack;
pub(super) use writer::TableWriter;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use xxhash_rust::xxh3::xxh3_128;

use super::SnapshotError;
use crate::disk::File;
use crate::store::{Loss, ReadError};
use cursor::TableCursor;
use index::Index;
use mirror::Mirror;
use pages::Pages;

/// What a record costs in a table beside its key and value, at most.
const RECORD_BYTES: u64 = 8;
/// The largest size that a manifest may state. It has room for fewer than 2^19 tables, so the sum
/// of their sizes fits in 64 bits.
pub(super) const BYTES_MAX: u64 = 1 << 44;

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

impl Summary {
    /// Whether a table can have these sizes. Offsets and sums rely on it.
    fn is_plausible(&self) -> bool {
        let (start, end) = self.index;
        start.max(self.count) <= end && end.max(weight(self.count, self.bytes)) <= BYTES_MAX
    }
}

/// An open table.
pub(super) struct Table {
    pub summary: Summary,
    pages: Pages,
    index: Index,
    /// `None` if it is lost, or the table is from 0.2.0.
    mirror: Option<Mirror>,
    is_suspect: AtomicBool,
}

impl Table {
    /// Reads and verifies the index, but no record. One of the two files is enough for that.
    fn open(
        file: Option<(Box<dyn File>, u64)>,
        mirror: Option<Mirror>,
        path: &Path,
        summary: Summary,
    ) -> Result<Self, SnapshotError> {
        let (start, end) = summary.index;
        let damaged = |reason| SnapshotError::Damaged {
            path: path.to_owned(),
            offset: start,
            reason,
        };
        let pages = Pages::new(file, path, summary.id, end);
        let decode = |bytes: Vec<u8>| {
            Index::decode(&bytes, start).filter(|_| xxh3_128(&bytes) == summary.digest)
        };
        let index = match pages.read(start..end) {
            // It may be another table's file, so none of its pages would count.
            Ok(bytes) => decode(bytes)
                .ok_or_else(|| damaged("the table's index does not match its manifest"))?,
            Err(error) => {
                let copy = mirror.as_ref().filter(|_| error.is_about_content());
                // The table's file may be missing or short, so the mirror must bound the count,
                // which sizes a merge's filter.
                let copy = copy.filter(|it| summary.count <= it.file_bytes);
                copy.and_then(Mirror::index).and_then(decode).ok_or(error)?
            }
        };
        Ok(Self {
            summary,
            pages,
            index,
            mirror,
            is_suspect: AtomicBool::new(false),
        })
    }

    pub fn path(&self) -> &Path {
        self.pages.path()
    }

    /// The table's file, and its mirror's.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.files().map(Pages::path)
    }

    pub fn file_bytes(&self) -> u64 {
        let mirror = self.mirror.as_ref().map_or(0, |it| it.file_bytes);
        pages::file_bytes(self.summary.index.1) + mirror
    }

    /// 0 without a mirror.
    pub fn tombstones(&self) -> u64 {
        self.mirror.as_ref().map_or(0, |it| it.tombstones)
    }

    /// The size that the merge policy compares with that of the live entries.
    pub fn weight(&self) -> u64 {
        weight(self.summary.count, self.summary.bytes)
    }

    /// The first page that did not verify, in the table or its mirror.
    pub fn flaw(&self) -> Option<&ReadError> {
        self.files().find_map(Pages::flaw)
    }

    /// Whether a merge should write its files again.
    pub fn needs_rewrite(&self) -> bool {
        self.mirror.is_none() || self.flaw().is_some()
    }

    /// The first flaw of the table that parity could not correct.
    pub fn damage(&self) -> Option<&ReadError> {
        self.pages.damage()
    }

    /// Records that a state which includes this table did not add up to its digest.
    pub fn suspect(&self) {
        self.is_suspect.store(true, Relaxed);
    }

    /// Whether that has happened since the last call.
    pub fn take_suspicion(&self) -> bool {
        self.is_suspect.swap(false, Relaxed)
    }

    /// How many stripes a read has found damaged.
    pub fn lost_stripes(&self) -> usize {
        self.pages.lost_count()
    }

    /// The lost records in the stripes that a read has found damaged.
    pub fn losses(self: Arc<Self>) -> impl Iterator<Item = Loss> {
        let ranges = self.pages.lost_ranges().into_iter();
        let blocks = BTreeSet::from_iter(ranges.flat_map(|it| self.index.blocks_in(it)));
        (blocks.into_iter()).flat_map(move |block| TableCursor::new(&self).losses(block))
    }

    /// Reads one stripe from the device, bypassing the cache, and notes a flaw in it. The mirror's
    /// stripes follow the table's. Returns the number of bytes, which is 0 after the last stripe.
    pub fn check(&self, stripe: u64) -> Result<u64, SnapshotError> {
        match (stripe.checked_sub(self.pages.stripe_count()), &self.mirror) {
            (Some(stripe), Some(mirror)) => mirror.pages.check(stripe),
            _ => self.pages.check(stripe),
        }
    }

    /// Notes a flaw in each file that is not among `names`. It stays readable while it is open.
    fn check_names(&self, names: &[String]) {
        let is_listed = |file: &&Pages| names.iter().any(|name| file.path().ends_with(name));
        for file in self.files().filter(|file| !is_listed(file)) {
            file.note_flaw(0, "the file was deleted");
        }
    }

    fn files(&self) -> impl Iterator<Item = &Pages> {
        let mirror = self.mirror.as_ref().map(|mirror| &mirror.pages);
        [&self.pages].into_iter().chain(mirror)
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
