//! How a snapshot that is written leaves disk and processor to the log.
//!
//! A device serves one request after the other, and a virtual one holds back who
//! asks for more than its share. Whoever waits for the log waits for the snapshot's
//! requests before it. So as long as the log writes, those are small, and between
//! them is more time than they take.
//!
//! A thread that is woken for a write may be queued behind the one that encodes,
//! which the kernel lets finish its slice of milliseconds. So that one makes way.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// Tells how many writes the log has made.
pub type LogWrites = Arc<dyn Fn() -> u64 + Send + Sync>;

/// One thread's requests to the disk.
pub(super) struct Pace {
    log_writes: LogWrites,
    seen: u64,
    /// When the log was last seen to have written.
    last: Option<Instant>,
    /// Until when this thread keeps the processor.
    turn_ends: Option<Instant>,
}

impl Pace {
    pub fn beside(log_writes: LogWrites) -> Self {
        Self {
            seen: log_writes(),
            log_writes,
            last: None,
            turn_ends: None,
        }
    }

    /// For whom nobody waits.
    pub fn unhindered() -> Self {
        Self::beside(Arc::new(|| 0))
    }

    /// How much to write or read at once.
    pub fn piece_bytes(&mut self) -> usize {
        match self.is_log_writing() {
            true => SMALL_PIECE_BYTES,
            false => PIECE_BYTES,
        }
    }

    /// Does something with the disk, and rests if the log needs it, too.
    pub fn keep<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let done = work();
        if self.is_log_writing() {
            thread::sleep((begun.elapsed() * REST).min(REST_MAX));
        }
        done
    }

    /// Lets whoever waits for this processor run first, if the log writes. Where
    /// somebody always does, this thread still gets its share: it never waits much
    /// longer than it would rest.
    pub fn make_way(&mut self) {
        if !self.is_log_writing() || Some(Instant::now()) < self.turn_ends {
            return;
        }
        let begun = Instant::now();
        thread::yield_now();
        self.turn_ends = Some(Instant::now() + begun.elapsed() / REST);
    }

    fn is_log_writing(&mut self) -> bool {
        let writes = (self.log_writes)();
        if self.seen != writes {
            self.seen = writes;
            self.last = Some(Instant::now());
        }
        self.last.is_some_and(|last| last.elapsed() < SILENCE)
    }
}

/// One write or read while the log is silent.
pub(super) const PIECE_BYTES: usize = 1 << 20;
/// And while it is not: a device takes about as long for it as for one of the log's.
const SMALL_PIECE_BYTES: usize = 64 << 10;
/// Without a write for so long the log is silent, and does not just wait for a slow
/// device.
const SILENCE: Duration = Duration::from_secs(1);
/// A rest is so many times as long as the work before it: two threads work, one
/// writes and one reads.
const REST: u32 = 2;
/// Of a disk that stands still nobody has more by a longer rest.
const REST_MAX: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn pieces_are_small_while_the_log_writes() {
        let writes = Arc::new(AtomicU64::new(7));
        let counted = Arc::clone(&writes);
        let mut pace = Pace::beside(Arc::new(move || counted.load(Ordering::Relaxed)));
        assert_eq!(pace.piece_bytes(), PIECE_BYTES);
        writes.fetch_add(1, Ordering::Relaxed);
        assert_eq!(pace.piece_bytes(), SMALL_PIECE_BYTES);
        pace.last = Some(Instant::now() - SILENCE);
        assert_eq!(pace.piece_bytes(), PIECE_BYTES);
    }
}
