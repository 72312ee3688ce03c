//! Walks one table. It reads a block's values only when one of them is asked for, and
//! turns to the mirror for what the table has lost.

use std::ops::Range;
use std::sync::Arc;

use holdfast_formats::error::chain;

use super::pages::PAYLOAD_BYTES;
use super::{Table, take_number};
use crate::snapshot::SnapshotError;
use crate::store::{Cursor, Fingerprint, Head, Loss, ReadError, Sum};
use crate::types::Pair;

pub(super) struct TableCursor {
    table: Arc<Table>,
    /// The block that `leaf` belongs to; `None` before the first seek.
    block: Option<usize>,
    leaf: Vec<u8>,
    /// How much of `leaf` is decoded.
    decoded: usize,
    key: Vec<u8>,
    /// Where the head's value is in the content.
    value: Range<u64>,
    is_tombstone: bool,
    /// How many of the leaf's decoded records are not tombstones.
    entries: usize,
    /// All values of the block, once one was read; empty if some are lost.
    values: Option<Vec<u8>>,
    /// It passes over a block whose leaf is lost.
    pub is_lenient: bool,
}

impl TableCursor {
    pub fn new(table: &Arc<Table>) -> Self {
        Self {
            table: Arc::clone(table),
            block: None,
            leaf: Vec::new(),
            decoded: 0,
            key: Vec::new(),
            value: 0..0,
            is_tombstone: false,
            entries: 0,
            values: None,
            is_lenient: false,
        }
    }

    /// As [`Cursor::pair`], but reads no other value.
    pub fn single_pair(&self) -> Result<Option<Pair>, ReadError> {
        let value = self.read(self.value.clone()).or_else(|error| {
            let copy = self.mirrored().map(|(_, copy)| copy);
            copy.filter(|it| it.len() == self.value_bytes())
                .ok_or(error)
        });
        self.pair_of(&value?)
    }

    /// The fingerprint of the entry under the cursor, whose value need not be readable.
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        let (value_bytes, (sum, _)) = (self.value_bytes(), self.mirrored()?);
        Some(Fingerprint { value_bytes, sum })
    }

    /// What is lost of one block.
    pub fn losses(mut self, block: usize) -> Vec<Loss> {
        let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
        let (mut losses, mut is_readable) = (Vec::new(), self.enter(block).is_ok());
        while is_readable {
            if self.pair().is_err() {
                losses.push(match self.fingerprint() {
                    Some(fingerprint) => Loss::Value(text(&self.key), fingerprint),
                    None => Loss::Range(text(&self.key), text(&self.key)),
                });
            }
            if self.decoded == self.leaf.len() {
                return losses;
            }
            is_readable = self.advance().is_ok();
        }
        let index = &self.table.index;
        let first = block
            .checked_sub(1)
            .map(|it| text(index.last_key(it)) + "\0");
        let last = text(index.last_key(block));
        vec![Loss::Range(first.unwrap_or_default(), last)]
    }

    fn mirrored(&self) -> Option<(Sum, Vec<u8>)> {
        let (mirror, block) = (self.table.mirror.as_ref()?, self.current()?);
        mirror.entry(block, self.leaf.len() as u64, self.entries.checked_sub(1)?)
    }

    fn value_bytes(&self) -> usize {
        (self.value.end - self.value.start) as usize
    }

    fn pair_of(&self, value: &[u8]) -> Result<Option<Pair>, ReadError> {
        let key = str::from_utf8(&self.key).map_err(|_| self.malformed())?;
        Ok((!self.is_tombstone).then(|| Pair::new(key, value)))
    }

    /// `None` before the first seek and at the end.
    fn current(&self) -> Option<usize> {
        self.block.filter(|it| *it < self.table.index.block_count())
    }

    fn enter(&mut self, mut block: usize) -> Result<(), ReadError> {
        loop {
            match self.load(block) {
                Err(_) if self.is_lenient => block += 1,
                loaded => return loaded,
            }
        }
    }

    fn load(&mut self, block: usize) -> Result<(), ReadError> {
        self.block = Some(block);
        if self.current().is_none() {
            return Ok(());
        }
        let index = &self.table.index;
        let leaf = index.leaf(block);
        self.leaf = self.read(leaf.clone()).or_else(|error| {
            let mirror = self.table.mirror.as_ref();
            (mirror.and_then(|it| it.leaf(block, leaf.end - leaf.start))).ok_or(error)
        })?;
        (self.decoded, self.entries, self.values) = (0, 0, None);
        self.value = 0..index.values(block).start;
        // The first key shares its prefix with the previous block's last.
        self.key.clear();
        if let Some(before) = block.checked_sub(1) {
            self.key.extend_from_slice(index.last_key(before));
        }
        self.decode(block).ok_or_else(|| self.malformed())
    }

    /// Decodes the next record of the leaf, and checks its order and bounds.
    fn decode(&mut self, block: usize) -> Option<()> {
        let mut bytes = &self.leaf[self.decoded..];
        let (shared, other) = (take_number(&mut bytes)?, take_number(&mut bytes)?);
        let value_bytes = take_number(&mut bytes)?.checked_sub(1);
        let suffix = bytes.split_off(..other)?;
        if suffix <= self.key.get(shared..)? && (block, self.decoded) != (0, 0) {
            return None;
        }
        self.key.truncate(shared);
        self.key.extend_from_slice(suffix);
        self.decoded = self.leaf.len() - bytes.len();
        self.is_tombstone = value_bytes.is_none();
        self.entries += usize::from(!self.is_tombstone);
        self.value = self.value.end..self.value.end + value_bytes.unwrap_or(0) as u64;
        let index = &self.table.index;
        let is_in_order = !bytes.is_empty() || self.key == index.last_key(block);
        (is_in_order && self.value.end <= index.values(block).end).then_some(())
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<u8>, ReadError> {
        self.table.pages.read(range).map_err(read_error)
    }

    fn malformed(&self) -> ReadError {
        let page = self.value.start / PAYLOAD_BYTES as u64;
        read_error(self.table.pages.damaged(page, "a record is malformed"))
    }
}

impl Cursor for TableCursor {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        let block = self.table.index.find(key);
        if self.block < Some(block) {
            self.enter(block)?;
        }
        while self.head().is_some_and(|head| head.key < key) {
            self.advance()?;
        }
        Ok(())
    }

    fn advance(&mut self) -> Result<(), ReadError> {
        match self.current() {
            Some(block) if self.decoded == self.leaf.len() => self.enter(block + 1),
            Some(block) => self.decode(block).ok_or_else(|| self.malformed()),
            None => Ok(()),
        }
    }

    fn head(&self) -> Option<Head<'_>> {
        self.current().map(|_| Head {
            key: &self.key,
            value_bytes: (!self.is_tombstone).then(|| self.value_bytes()),
        })
    }

    fn pair(&mut self) -> Result<Option<Pair>, ReadError> {
        let Some(block) = self.current().filter(|_| !self.is_tombstone) else {
            return Ok(None);
        };
        let all = self.table.index.values(block);
        let values = match self.values.take() {
            Some(values) => values,
            None => self.read(all.clone()).unwrap_or_default(),
        };
        let (start, end) = (self.value.start - all.start, self.value.end - all.start);
        let pair = match values.get(start as usize..end as usize) {
            Some(value) => self.pair_of(value),
            None => self.single_pair(),
        };
        self.values = Some(values);
        pair
    }
}

fn read_error(error: SnapshotError) -> ReadError {
    ReadError(chain(&error))
}
