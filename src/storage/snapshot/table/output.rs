//! Writes a table's content a stripe at a time: past the cache, synced, and read back.
//!
//! Reading back fills the page cache, so entries that were in memory do not turn cold.

use std::io;

use super::pages::{
    PAGE_BYTES, PARITY_PAGES, PAYLOAD_BYTES, STRIPE_PAGES, checksum, parity_slot, xor_into,
};
use crate::disk::{BlockBuffer, DiskError, File};
use crate::snapshot::SnapshotError;
use crate::snapshot::pace::Pace;
use crate::snapshot::temporary::TemporaryFile;

/// The writer lets other threads run after this many bytes.
const TURN_BYTES: usize = 8 * PAGE_BYTES;

pub(super) struct PageOutput {
    file: TemporaryFile,
    reader: Box<dyn File>,
    id: u64,
    stripe: BlockBuffer,
    /// The content so far.
    length: u64,
}

impl PageOutput {
    pub fn new(file: TemporaryFile, reader: Box<dyn File>, id: u64) -> Self {
        Self {
            file,
            reader,
            id,
            stripe: BlockBuffer::default(),
            length: 0,
        }
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn append(&mut self, mut bytes: &[u8], pace: &mut Pace) -> Result<(), SnapshotError> {
        self.length += bytes.len() as u64;
        while !bytes.is_empty() {
            let room = PAYLOAD_BYTES - self.stripe.len() % PAGE_BYTES;
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.stripe.extend_from_slice(now);
            bytes = later;
            if now.len() < room {
                break;
            }
            self.end_page();
            if self.stripe.len() == STRIPE_PAGES as usize * PAGE_BYTES {
                self.write_stripe(pace)?;
            } else if self.stripe.len().is_multiple_of(TURN_BYTES) {
                pace.make_way();
            }
        }
        Ok(())
    }

    /// Returns the file, durable and verified.
    pub fn finish(mut self, pace: &mut Pace) -> Result<TemporaryFile, SnapshotError> {
        self.end_page();
        if !self.stripe.is_empty() {
            self.write_stripe(pace)?;
        }
        self.file.end()?;
        Ok(self.file)
    }

    /// An error of the new file, which says nothing about the files that it is made from.
    pub fn failed(&self, reason: &str) -> SnapshotError {
        let reason = io::Error::other(reason.to_owned());
        SnapshotError::Disk(DiskError::new("write", self.file.path(), reason))
    }

    fn end_page(&mut self) {
        let length = self.stripe.len().next_multiple_of(PAGE_BYTES);
        self.stripe.resize(length);
    }

    fn write_stripe(&mut self, pace: &mut Pace) -> Result<(), SnapshotError> {
        let (offset, data_bytes) = (self.file.length(), self.stripe.len());
        let parity_bytes = data_bytes.min(PARITY_PAGES as usize * PAGE_BYTES);
        self.stripe.resize(data_bytes + parity_bytes);
        let (data, parity) = self.stripe.as_mut_slice().split_at_mut(data_bytes);
        for (number, page) in (0..).zip(data.chunks(PAGE_BYTES)) {
            let slot = parity_slot(number % PARITY_PAGES, (data_bytes / PAGE_BYTES) as u64);
            xor_into(&mut parity[slot as usize * PAGE_BYTES..], page);
        }
        let pages = self.stripe.as_mut_slice().chunks_mut(PAGE_BYTES);
        for (position, page) in (offset / PAGE_BYTES as u64..).zip(pages) {
            let checksum = checksum(self.id, position, page);
            page[PAYLOAD_BYTES..].copy_from_slice(&checksum);
        }
        let piece_bytes = pace.piece_bytes();
        for piece in self.stripe.as_slice().chunks(piece_bytes) {
            pace.keep(|| self.file.append_blocks(piece))?;
        }
        pace.keep(|| self.file.sync())?;
        let mut found = vec![0; piece_bytes.min(self.stripe.len())];
        let pieces = self.stripe.as_slice().chunks(piece_bytes);
        for (offset, piece) in (offset..).step_by(piece_bytes).zip(pieces) {
            let found = &mut found[..piece.len()];
            let read = pace.keep(|| self.reader.read_at(offset, found));
            read.map_err(SnapshotError::Disk)?;
            if found != piece {
                return Err(self.failed("data read back from disk differs from what was written"));
            }
        }
        self.stripe.clear(usize::MAX);
        Ok(())
    }
}
