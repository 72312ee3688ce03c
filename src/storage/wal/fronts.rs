//! How the blocks of a segment file begin, as far as this process knows: where a
//! log ends in a file that held another one before, the last batch names what
//! lies behind it. So the end is told from a write that was begun, and nothing
//! has to be written for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::format::{BLOCK, front, front_of_zeros};

/// A [`front`] for each block of a file. Only who writes the file looks at it.
pub struct Fronts {
    fronts: Vec<AtomicU32>,
}

/// Nothing is known of the block; a front that happens to be this is not known
/// either.
const UNKNOWN: u32 = 0;

impl Fronts {
    /// Of a file that somebody else wrote.
    #[must_use]
    pub fn unknown(bytes: u64) -> Arc<Self> {
        Self::all(bytes, UNKNOWN)
    }

    /// Of a file of zeros.
    #[must_use]
    pub fn of_zeros(bytes: u64) -> Arc<Self> {
        Self::all(bytes, front_of_zeros())
    }

    fn all(bytes: u64, front: u32) -> Arc<Self> {
        let fronts = (0..bytes / BLOCK).map(|_| AtomicU32::new(front));
        Arc::new(Self {
            fronts: fronts.collect(),
        })
    }

    /// How the block at an offset begins, if that is known.
    #[must_use]
    pub fn at(&self, offset: u64) -> Option<u32> {
        let position = usize::try_from(offset / BLOCK).ok()?;
        let front = self.fronts.get(position)?.load(Ordering::Relaxed);
        (front != UNKNOWN).then_some(front)
    }

    /// These blocks lie there now.
    pub fn note(&self, offset: u64, blocks: &[u8]) {
        let first = usize::try_from(offset / BLOCK).unwrap_or(usize::MAX);
        let known = self.fronts.iter().skip(first);
        for (known, block) in known.zip(blocks.as_chunks::<{ BLOCK as usize }>().0) {
            known.store(front(block), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_written_is_known_and_nothing_else() {
        let fronts = Fronts::unknown(4 * BLOCK);
        let mut blocks = vec![7; 2 * BLOCK as usize];
        blocks[BLOCK as usize] = 8;
        fronts.note(BLOCK, &blocks);
        assert_eq!(fronts.at(0), None);
        assert_eq!(fronts.at(BLOCK), Some(front(&blocks)));
        assert_eq!(fronts.at(2 * BLOCK), Some(front(&blocks[BLOCK as usize..])));
        assert_ne!(fronts.at(BLOCK), fronts.at(2 * BLOCK));
        assert_eq!(fronts.at(3 * BLOCK), None);
        assert_eq!(fronts.at(4 * BLOCK), None);
    }

    #[test]
    fn file_of_zeros_is_known_whole() {
        let fronts = Fronts::of_zeros(2 * BLOCK);
        assert_eq!(
            [fronts.at(0), fronts.at(BLOCK)],
            [Some(front_of_zeros()); 2]
        );
        assert_eq!(fronts.at(2 * BLOCK), None);
    }
}
