//! The part of a table that stays on the heap: a Bloom filter, and the last key of each block.

use std::ops::Range;

use super::{push_number, take_number};

/// At 16 bits for each key, about one in 200 absent keys passes the filter.
const KEYS_PER_WORD: u64 = 4;
const PROBES: u32 = 6;

pub(super) struct Index {
    /// The blocks' last keys, one after the other.
    keys: Vec<u8>,
    blocks: Vec<Block>,
    /// All bits of a key are in one word.
    filter: Vec<u64>,
}

/// A block begins where the previous one ends.
#[derive(Clone, Copy, Default)]
struct Block {
    key_start: usize,
    key_end: usize,
    values_end: u64,
    leaf_end: u64,
}

impl Index {
    /// For a table of at most `count` records.
    pub fn new(count: u64) -> Self {
        let words = 1 + count / KEYS_PER_WORD;
        // Rounded up to four significant bits, so that `shrink_filter` can halve it.
        let words = words.next_multiple_of(1 << words.ilog2().saturating_sub(3));
        Self {
            keys: Vec::new(),
            blocks: Vec::new(),
            filter: vec![0; words as usize],
        }
    }

    /// Fits the filter to `count` keys, of which a merge may keep far fewer than it read.
    pub fn shrink_filter(&mut self, count: u64) {
        while let (pairs, []) = self.filter.as_chunks()
            && count / KEYS_PER_WORD < pairs.len() as u64
        {
            self.filter = pairs.iter().map(|[first, second]| first | second).collect();
        }
    }

    pub fn add_key(&mut self, hash: u64) {
        let (word, bits) = self.bits(hash);
        self.filter[word] |= bits;
    }

    pub fn may_contain(&self, hash: u64) -> bool {
        let (word, bits) = self.bits(hash);
        self.filter[word] & bits == bits
    }

    pub fn add_block(&mut self, last_key: &[u8], values_end: u64, leaf_end: u64) {
        let key_start = self.keys.len();
        self.keys.extend_from_slice(last_key);
        self.blocks.push(Block {
            key_start,
            key_end: self.keys.len(),
            values_end,
            leaf_end,
        });
    }

    pub fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// The first block whose last key does not sort before `key`.
    pub fn find(&self, key: &[u8]) -> usize {
        let is_before = |block: &Block| &self.keys[block.key_start..block.key_end] < key;
        self.blocks.partition_point(is_before)
    }

    /// The blocks that overlap a range of the content.
    pub fn blocks_in(&self, content: Range<u64>) -> Range<usize> {
        let first = self
            .blocks
            .partition_point(|it| it.leaf_end <= content.start);
        let last = self.blocks.partition_point(|it| it.leaf_end < content.end);
        first..self.blocks.len().min(last + 1)
    }

    pub fn last_key(&self, block: usize) -> &[u8] {
        &self.keys[self.blocks[block].key_start..self.blocks[block].key_end]
    }

    pub fn values(&self, block: usize) -> Range<u64> {
        let before = block.checked_sub(1).map(|before| self.blocks[before]);
        before.unwrap_or_default().leaf_end..self.blocks[block].values_end
    }

    pub fn leaf(&self, block: usize) -> Range<u64> {
        self.blocks[block].values_end..self.blocks[block].leaf_end
    }

    pub fn encode(&self, blocks_digest: u128) -> Vec<u8> {
        let mut bytes = blocks_digest.to_le_bytes().to_vec();
        push_number(&mut bytes, self.blocks.len() as u64);
        for block in 0..self.blocks.len() {
            let (key, values, leaf) = (self.last_key(block), self.values(block), self.leaf(block));
            push_number(&mut bytes, key.len() as u64);
            push_number(&mut bytes, values.end - values.start);
            push_number(&mut bytes, leaf.end - leaf.start);
            bytes.extend_from_slice(key);
        }
        bytes.extend(self.filter.iter().flat_map(|word| word.to_le_bytes()));
        bytes
    }

    /// `None` unless the blocks are in order and have `blocks_bytes` together.
    pub fn decode(mut bytes: &[u8], blocks_bytes: u64) -> Option<Self> {
        bytes.split_off(..size_of::<u128>())?;
        let (mut index, mut end) = (Self::new(0), 0_u64);
        for block in 0..take_number(&mut bytes)? {
            let key_bytes = take_number(&mut bytes)?;
            let values_end = end.checked_add(take_number(&mut bytes)? as u64)?;
            end = values_end.checked_add(take_number(&mut bytes)? as u64)?;
            let key = bytes.split_off(..key_bytes)?;
            if 0 < block && key <= index.last_key(block - 1) {
                return None;
            }
            index.add_block(key, values_end, end);
        }
        index.keys.shrink_to_fit();
        index.blocks.shrink_to_fit();
        let (words, rest) = bytes.as_chunks();
        index.filter = words.iter().copied().map(u64::from_le_bytes).collect();
        (end == blocks_bytes && rest.is_empty() && !words.is_empty()).then_some(index)
    }

    /// The high bits of the hash choose the word, and the low ones the bits in it.
    fn bits(&self, hash: u64) -> (usize, u64) {
        let word = (u128::from(hash) * self.filter.len() as u128) >> 64;
        let probes = (0..PROBES).map(|probe| 1 << ((hash >> (6 * probe)) & 63));
        (word as usize, probes.fold(0, |bits, bit| bits | bit))
    }
}

/// The hash that filters use.
pub(super) fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}
