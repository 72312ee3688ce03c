//! A table's content as checksummed pages with parity.
//!
//! ```text
//! file     stripe*
//! stripe   256 data pages, fewer in the last · 8 parity pages, or one for each data page
//! page     4,088 bytes · XXH3-64 of them, seeded with the table's id and the page's position
//! ```
//!
//! A parity page is the XOR of every eighth page before it in the stripe. Checkpoints share tables,
//! so a node has no second copy of a page; parity restores up to eight adjacent ones.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::disk::{BLOCK_BYTES, BlockBuffer, DiskResult, File};
use crate::snapshot::SnapshotError;
use crate::store::ReadError;

pub(super) const PAGE_BYTES: usize = BLOCK_BYTES;
pub(super) const PAYLOAD_BYTES: usize = PAGE_BYTES - 8;
pub(super) const STRIPE_PAGES: u64 = 256;
pub(super) const PARITY_PAGES: u64 = 8;
pub const STRIPE_BYTES: u64 = (STRIPE_PAGES + PARITY_PAGES) * PAGE;

const BAD_PAGE: &str = "a page is unreadable or has a wrong checksum";
const PAGE: u64 = PAGE_BYTES as u64;
const PAYLOAD: u64 = PAYLOAD_BYTES as u64;

/// Reads content. It returns only bytes that it has verified after copying them.
pub(super) struct Pages {
    /// With its length; `None` if it is missing.
    file: Option<(Box<dyn File>, u64)>,
    path: PathBuf,
    id: u64,
    /// The number of data pages.
    count: u64,
    flaw: OnceLock<ReadError>,
    damage: OnceLock<ReadError>,
    /// The stripes in which a page is known to be lost.
    lost: Mutex<BTreeSet<u64>>,
}

impl Pages {
    pub fn new(
        file: Option<(Box<dyn File>, u64)>,
        path: &Path,
        id: u64,
        content_bytes: u64,
    ) -> Self {
        Self {
            file,
            path: path.to_owned(),
            id,
            count: content_bytes.div_ceil(PAYLOAD),
            flaw: OnceLock::new(),
            damage: OnceLock::new(),
            lost: Mutex::default(),
        }
    }

    pub fn stripe_count(&self) -> u64 {
        self.count.div_ceil(STRIPE_PAGES)
    }

    /// The content of the stripes that have lost a page.
    pub fn lost_ranges(&self) -> Vec<Range<u64>> {
        if self.file.is_none() {
            return vec![Range {
                start: 0,
                end: u64::MAX,
            }];
        }
        let stripes = Vec::from_iter(self.lost().iter().map(|it| self.stripe(*it)));
        let content = |pages: Range<u64>| pages.start * PAYLOAD..pages.end * PAYLOAD;
        stripes.into_iter().map(content).collect()
    }

    pub fn lost_count(&self) -> usize {
        self.lost().len()
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn flaw(&self) -> Option<&ReadError> {
        self.flaw.get()
    }

    pub fn damage(&self) -> Option<&ReadError> {
        self.damage.get()
    }

    /// A range of the content.
    pub fn read(&self, range: Range<u64>) -> Result<Vec<u8>, SnapshotError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let (first, end) = (range.start / PAYLOAD, range.end.div_ceil(PAYLOAD));
        assert!(end <= self.count);
        if self.file.as_ref().is_none_or(|it| it.1 < range.end) {
            return Err(self.damaged(end - 1, "the file is missing or truncated"));
        }
        let mut bytes = vec![0; (end - first) as usize * PAGE_BYTES];
        let (mut page, mut rest) = (first, bytes.as_mut_slice());
        while page < end {
            let count = end.min((page + 1).next_multiple_of(STRIPE_PAGES)) - page;
            let (run, later) = rest.split_at_mut(count as usize * PAGE_BYTES);
            self.read_run(page, run)?;
            (page, rest) = (page + count, later);
        }
        // Close the gaps that the checksums leave.
        let (mut from, mut filled) = ((range.start % PAYLOAD) as usize, 0);
        let length = (range.end - range.start) as usize;
        while filled < length {
            let piece = (PAYLOAD_BYTES - from % PAGE_BYTES).min(length - filled);
            bytes.copy_within(from..from + piece, filled);
            (from, filled) = ((from + 1).next_multiple_of(PAGE_BYTES), filled + piece);
        }
        bytes.truncate(length);
        Ok(bytes)
    }

    /// See `Table::check`.
    pub fn check(&self, stripe: u64) -> Result<u64, SnapshotError> {
        let data = self.stripe(stripe);
        if data.is_empty() {
            return Ok(0);
        }
        let (first, count) = (position(data.start), data.end - data.start);
        let mut buffer =
            BlockBuffer::zeroed((count + count.min(PARITY_PAGES)) as usize * PAGE_BYTES);
        let is_read = self.is_read(|it| it.read_blocks(first * PAGE, buffer.as_mut_slice()))?;
        let mut pages = (first..).zip(buffer.as_slice().chunks(PAGE_BYTES));
        if let Some((position, _)) = pages.find(|(at, page)| !is_read || !self.is_valid(*at, page))
        {
            self.note_flaw(position, BAD_PAGE);
            match self.read(data.start * PAYLOAD..data.end * PAYLOAD) {
                Err(error) if !error.is_about_content() => return Err(error),
                _ => {}
            }
        }
        Ok(buffer.len() as u64)
    }

    /// Records content that is wrong beyond repair.
    pub fn damaged(&self, page: u64, reason: &'static str) -> SnapshotError {
        let error = self.error(position(page), reason);
        self.lost().insert(page / STRIPE_PAGES);
        let _ = self.flaw.set(ReadError(error.to_string()));
        if self.damage.set(ReadError(error.to_string())).is_ok() {
            tracing::error!(%error, "a table is corrupt beyond its parity");
        }
        error
    }

    /// Reads adjacent data pages of one stripe.
    fn read_run(&self, first: u64, run: &mut [u8]) -> Result<(), SnapshotError> {
        let is_read = self.is_read(|file| file.read_at(position(first) * PAGE, run))?;
        for (page, bytes) in (first..).zip(run.chunks_mut(PAGE_BYTES)) {
            let is_valid = match is_read {
                true => self.is_valid(position(page), bytes),
                false => self.read_page(position(page), bytes)?,
            };
            if !is_valid {
                self.reconstruct(page, bytes)?;
            }
        }
        Ok(())
    }

    /// Computes a page's payload from the other pages of its parity group.
    fn reconstruct(&self, page: u64, bytes: &mut [u8]) -> Result<(), SnapshotError> {
        self.note_flaw(position(page), BAD_PAGE);
        let (data, lane) = (self.stripe(page / STRIPE_PAGES), page % PARITY_PAGES);
        let count = data.end - data.start;
        let parity = position(data.end - 1) + 1 + parity_slot(lane, count);
        let group = (data.start + lane..data.end).step_by(PARITY_PAGES as usize);
        let mut other = [0; PAGE_BYTES];
        bytes.fill(0);
        for at in group.filter(|it| *it != page).map(position).chain([parity]) {
            if !self.read_page(at, &mut other)? {
                return Err(self.damaged(page, "more pages are corrupt than parity can restore"));
            }
            xor_into(bytes, &other);
        }
        Ok(())
    }

    fn read_page(&self, position: u64, page: &mut [u8]) -> Result<bool, SnapshotError> {
        let is_read = self.is_read(|file| file.read_at(position * PAGE, page))?;
        Ok(is_read && self.is_valid(position, page))
    }

    /// `false` for a failure of the device, and an error for one that says nothing about the file.
    fn is_read(
        &self,
        read: impl FnOnce(&dyn File) -> DiskResult<()>,
    ) -> Result<bool, SnapshotError> {
        match self.file.as_ref().map(|(file, _)| read(&**file)) {
            Some(Err(error)) if error.is_passing() => Err(SnapshotError::Disk(error)),
            read => Ok(matches!(read, Some(Ok(())))),
        }
    }

    fn lost(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_valid(&self, position: u64, page: &[u8]) -> bool {
        page[PAYLOAD_BYTES..] == checksum(self.id, position, page)
    }

    /// The data pages of a stripe.
    fn stripe(&self, stripe: u64) -> Range<u64> {
        stripe * STRIPE_PAGES..self.count.min((stripe + 1) * STRIPE_PAGES)
    }

    pub fn note_flaw(&self, position: u64, reason: &'static str) {
        let error = self.error(position, reason);
        if self.flaw.set(ReadError(error.to_string())).is_ok() {
            tracing::error!(%error, "detected corruption in a table");
        }
    }

    fn error(&self, position: u64, reason: &'static str) -> SnapshotError {
        SnapshotError::Damaged {
            path: self.path.clone(),
            offset: position * PAGE,
            reason,
        }
    }
}

/// Where a data page is among all pages of the file.
fn position(page: u64) -> u64 {
    page + page / STRIPE_PAGES * PARITY_PAGES
}

/// Which parity page covers a lane of a stripe with `count` data pages. Parity continues the
/// rotation of the lanes, so that adjacent pages are always in different ones.
pub(super) fn parity_slot(lane: u64, count: u64) -> u64 {
    let lanes = count.min(PARITY_PAGES);
    (lane + lanes - count % lanes) % lanes
}

/// The length of the file that holds this much content.
pub(super) fn file_bytes(content_bytes: u64) -> u64 {
    let count = content_bytes.div_ceil(PAYLOAD);
    (position(count) + (count % STRIPE_PAGES).min(PARITY_PAGES)) * PAGE
}

/// The content of a file of this length, with the padding of its last page.
pub(super) fn content_bytes(file_bytes: u64) -> u64 {
    let (stripes, rest) = (file_bytes / STRIPE_BYTES, file_bytes % STRIPE_BYTES / PAGE);
    (stripes * STRIPE_PAGES + rest - (rest / 2).min(PARITY_PAGES)) * PAYLOAD
}

/// The last bytes of a page.
pub(super) fn checksum(id: u64, position: u64, page: &[u8]) -> [u8; 8] {
    let seed = id.rotate_left(32) ^ position;
    xxh3_64_with_seed(&page[..PAYLOAD_BYTES], seed).to_le_bytes()
}

pub(super) fn xor_into(target: &mut [u8], page: &[u8]) {
    for (target, byte) in target.iter_mut().zip(page) {
        *target ^= byte;
    }
}
