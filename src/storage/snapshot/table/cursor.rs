//! Walks one table. It reads a block's values only when one of them is asked for.

use std::ops::Range;
use std::sync::Arc;

use holdfast_formats::error::chain;

use super::pages::PAYLOAD_BYTES;
use super::{Table, take_number};
use crate::snapshot::SnapshotError;
use crate::store::{Cursor, Head, ReadError};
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
    /// All values of the block, once one was read.
    values: Option<Vec<u8>>,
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
            values: None,
        }
    }

    /// As [`Cursor::pair`], but reads no other value.
    pub fn single_pair(&self) -> Result<Option<Pair>, ReadError> {
        self.pair_of(&self.read(self.value.clone())?)
    }

    fn pair_of(&self, value: &[u8]) -> Result<Option<Pair>, ReadError> {
        let key = str::from_utf8(&self.key).map_err(|_| self.malformed())?;
        Ok((!self.is_tombstone).then(|| Pair::new(key, value)))
    }

    /// `None` before the first seek and at the end.
    fn current(&self) -> Option<usize> {
        self.block.filter(|it| *it < self.table.index.block_count())
    }

    fn enter(&mut self, block: usize) -> Result<(), ReadError> {
        self.block = Some(block);
        if self.current().is_none() {
            return Ok(());
        }
        let index = &self.table.index;
        self.leaf = self.read(index.leaf(block))?;
        (self.decoded, self.values) = (0, None);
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
        let value_bytes = (self.value.end - self.value.start) as usize;
        self.current().map(|_| Head {
            key: &self.key,
            value_bytes: Some(value_bytes).filter(|_| !self.is_tombstone),
        })
    }

    fn pair(&mut self) -> Result<Option<Pair>, ReadError> {
        let Some(block) = self.current().filter(|_| !self.is_tombstone) else {
            return Ok(None);
        };
        let all = self.table.index.values(block);
        let values = match self.values.take() {
            Some(values) => values,
            None => self.read(all.clone())?,
        };
        let (start, end) = (self.value.start - all.start, self.value.end - all.start);
        let pair = self.pair_of(&values[start as usize..end as usize]);
        self.values = Some(values);
        pair
    }
}

fn read_error(error: SnapshotError) -> ReadError {
    ReadError(chain(&error))
}
