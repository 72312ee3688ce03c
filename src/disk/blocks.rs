//! Bytes in memory where direct I/O wants them.

#[cfg(not(fuzzing))]
use memmap2::{Advice, MmapMut};

use super::BLOCK_BYTES;

/// A growing buffer whose first byte lies on a block boundary, so that writing
/// it past the page cache needs no copy. What it has grown to is kept.
///
/// From [`LARGE_PAGE_BYTES`] on it lies in large pages where the system has
/// them: a device takes a limited number of pieces in a request, and pages that
/// lie apart are pieces.
#[derive(Debug, Default)]
pub struct BlockBuffer {
    /// Pages of its own, zero until they are used.
    #[cfg(not(fuzzing))]
    memory: Option<MmapMut>,
    #[cfg(fuzzing)]
    memory: Option<Vec<u8>>,
    /// Where the content begins in them.
    start: usize,
    length: usize,
}

/// A large page of the common processors.
pub const LARGE_PAGE_BYTES: usize = 2 << 20;

impl BlockBuffer {
    /// Empty, with room for this many bytes.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        let mut buffer = Self::default();
        buffer.reserve(capacity);
        buffer
    }

    /// This many zeros.
    #[must_use]
    pub fn zeroed(length: usize) -> Self {
        let mut buffer = Self::with_capacity(length);
        buffer.resize(length);
        buffer
    }

    /// Number of bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The bytes.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        let memory = self.memory.as_deref().unwrap_or_default();
        &memory[self.start..self.start + self.length]
    }

    /// The bytes, to change.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        let memory = self.memory.as_deref_mut().unwrap_or_default();
        &mut memory[self.start..self.start + self.length]
    }

    /// Adds bytes at the end.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let end = self.length;
        self.reserve(bytes.len());
        self.length += bytes.len();
        let room = self.as_mut_slice()[end..].chunks_mut(COPY_BYTES_MAX);
        for (room, piece) in room.zip(bytes.chunks(COPY_BYTES_MAX)) {
            room.copy_from_slice(piece);
        }
    }

    /// Cuts, or adds zeros.
    pub fn resize(&mut self, length: usize) {
        let end = self.length;
        self.reserve(length.saturating_sub(end));
        self.length = length;
        if end < length {
            self.as_mut_slice()[end..].fill(0);
        }
    }

    /// Forgets the bytes, and the room if it is more than `kept_max` bytes.
    pub fn clear(&mut self, kept_max: usize) {
        if kept_max < self.room() {
            *self = Self::default();
        }
        self.length = 0;
    }

    /// Bytes there is memory for.
    fn room(&self) -> usize {
        let all = self.memory.as_ref().map_or(0, |memory| memory.len());
        all - self.start
    }

    /// Faults on new mappings would take half of a fuzzer's time.
    #[cfg(fuzzing)]
    fn allocate(wanted: usize) -> Self {
        let memory = vec![0; wanted + BLOCK_BYTES];
        Self {
            start: memory.as_ptr().align_offset(BLOCK_BYTES),
            memory: Some(memory),
            length: 0,
        }
    }

    fn reserve(&mut self, additional: usize) {
        if additional <= self.room() - self.length {
            return;
        }
        let mut grown = Self::allocate((self.length + additional).max(2 * self.length));
        grown.length = self.length;
        grown.as_mut_slice().copy_from_slice(self.as_slice());
        *self = grown;
    }

    #[cfg(not(fuzzing))]
    fn allocate(wanted: usize) -> Self {
        let is_large = LARGE_PAGE_BYTES <= wanted;
        let (unit, margin) = match is_large {
            true => (LARGE_PAGE_BYTES, LARGE_PAGE_BYTES),
            false => (BLOCK_BYTES, 0),
        };
        let memory = MmapMut::map_anon(wanted.next_multiple_of(unit) + margin);
        let mut grown = Self {
            memory: Some(memory.expect("there is memory")),
            ..Self::default()
        };
        if let Some(memory) = grown.memory.as_ref().filter(|_| is_large) {
            grown.start = memory.as_ptr().align_offset(LARGE_PAGE_BYTES);
            if !cfg!(miri) {
                // Advice only: without large pages it is as good as any memory.
                let _ = memory.advise(Advice::HugePage);
            }
        }
        grown
    }
}

/// What is copied at once. From 4 KiB on the C library leaves it to one
/// instruction (`rep movsb`), which AMD's processors execute twenty times slower
/// where the two addresses are at certain distances modulo a page.
const COPY_BYTES_MAX: usize = 1024;

/// Whether bytes may go past the page cache from where they are.
pub(super) fn is_aligned(bytes: &[u8]) -> bool {
    bytes.as_ptr().align_offset(BLOCK_BYTES) == 0
}

#[cfg(test)]
mod tests {
    use super::{BlockBuffer, LARGE_PAGE_BYTES, is_aligned};
    use crate::BLOCK_BYTES;

    #[test]
    fn content_stays_on_its_boundary_however_it_grows() {
        let mut buffer = BlockBuffer::default();
        let mut expected = Vec::new();
        for number in 0..3000_usize {
            let piece = vec![number as u8; number % 37];
            buffer.extend_from_slice(&piece);
            expected.extend_from_slice(&piece);
            if number % 100 == 0 {
                let length = expected.len().next_multiple_of(32);
                buffer.resize(length);
                expected.resize(length, 0);
            }
            assert!(buffer.is_empty() || is_aligned(buffer.as_slice()));
        }
        assert_eq!(buffer.len(), expected.len());
        assert!(buffer.as_slice() == expected);
        buffer.as_mut_slice()[7] = 1;
        expected[7] = 1;
        buffer.resize(9);
        assert_eq!(buffer.as_slice(), &expected[..9]);
    }

    #[test]
    fn cleared_buffer_keeps_as_much_as_it_is_told() {
        let mut buffer = BlockBuffer::zeroed(8 * BLOCK_BYTES);
        buffer.clear(8 * BLOCK_BYTES);
        assert!(buffer.is_empty() && 8 * BLOCK_BYTES <= buffer.room());
        buffer.extend_from_slice(&[5; 3]);
        assert!(is_aligned(buffer.as_slice()));
        buffer.clear(BLOCK_BYTES);
        assert_eq!(buffer.room(), 0);
        assert_eq!(BlockBuffer::zeroed(5).as_slice(), [0; 5]);
    }

    #[test]
    fn large_content_begins_with_a_large_page() {
        let mut buffer = BlockBuffer::zeroed(3);
        buffer.resize(LARGE_PAGE_BYTES + 1);
        assert_eq!(buffer.as_slice().as_ptr().align_offset(LARGE_PAGE_BYTES), 0);
        assert!(2 * LARGE_PAGE_BYTES <= buffer.room());
        assert!(buffer.as_slice().iter().all(|&byte| byte == 0));
    }
}
