//! Decides when the disk is short.
//!
//! On a full disk the log could not even record a delete. The disk therefore counts as short while
//! it still has space for a snapshot and for the segments that the log needs meanwhile. The WAL
//! keeps a reserve for what follows (`wal/rotate.rs`). Recovering space needs no restart.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use crate::error::Error;

/// The last measurement of the disk, and what writes have used since.
pub struct Space {
    /// The length of the longest WAL segment.
    pub segment_bytes: u64,
    is_low: Arc<AtomicBool>,
    free_bytes: AtomicU64,
    spare_bytes: AtomicU64,
    /// The free space at which the disk stops counting as short.
    needed_bytes: AtomicU64,
    /// What writes may add until the next measurement, so that a burst cannot use up the margin.
    /// It is negative by as much as the margin is used.
    budget: AtomicI64,
    has_refused: AtomicBool,
    /// A checkpoint or a merge is about to free space.
    is_reclaiming: AtomicBool,
    /// Some files will go once no view uses them.
    has_garbage: AtomicBool,
    /// Log bytes that clean-up may write before it must wait for compaction.
    allowance: AtomicU64,
}

impl Space {
    pub fn new(segment_bytes: u64) -> Self {
        Self {
            segment_bytes,
            is_low: Arc::default(),
            free_bytes: AtomicU64::new(u64::MAX),
            spare_bytes: AtomicU64::new(u64::MAX),
            needed_bytes: AtomicU64::new(0),
            budget: AtomicI64::new(i64::MAX),
            has_refused: AtomicBool::new(false),
            is_reclaiming: AtomicBool::new(false),
            has_garbage: AtomicBool::new(false),
            allowance: AtomicU64::new(u64::MAX),
        }
    }

    /// Takes a measurement, and returns whether the disk is too full for a snapshot of
    /// `state_bytes`. If `free` is unknown, the last result stands.
    pub fn update(&self, free: Option<u64>, reusable: u64, state_bytes: u64) -> bool {
        let was_low = self.is_low();
        let Some(free) = free else {
            self.budget.store(i64::MAX, Relaxed);
            return was_low;
        };
        self.free_bytes.store(free, Relaxed);
        // Segments that take over old files need no free space. One is left as a margin.
        let available =
            |is_low| free.saturating_add(reusable.min(self.needed(0, is_low) - self.segment_bytes));
        let needed = self.needed(state_bytes, true);
        self.needed_bytes.store(needed, Relaxed);
        (self.spare_bytes).store(available(true).saturating_sub(needed), Relaxed);
        let budget = i128::from(available(false)) - i128::from(self.needed(state_bytes, false));
        (self.budget).store(budget.try_into().unwrap_or(i64::MAX), Relaxed);
        // Hysteresis keeps the result from changing with every write.
        let is_low = available(was_low) < self.needed(state_bytes, was_low);
        self.is_low.store(is_low, Relaxed);
        if is_low && !was_low {
            tracing::error!(
                free_bytes = free,
                "the disk is nearly full: accepting only deletes"
            );
        } else if was_low && !is_low {
            tracing::info!(free_bytes = free, "the disk has enough free space again");
        }
        is_low
    }

    pub fn is_low(&self) -> bool {
        self.is_low.load(Relaxed)
    }

    /// The flag behind [`Self::is_low`], for the transport.
    pub fn low_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_low)
    }

    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Relaxed)
    }

    /// How much more the files may take before the disk counts as short. Merges go by this too.
    pub fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(Relaxed)
    }

    /// Space for a snapshot of the state, the segment begun meanwhile and the next one.
    pub fn needed(&self, state_bytes: u64, is_low: bool) -> u64 {
        let segments = if is_low { 3 } else { 2 };
        state_bytes.saturating_add(segments * self.segment_bytes)
    }

    /// The free space at which writes resume.
    pub fn resume_bytes(&self, state_bytes: u64) -> u64 {
        (self.needed(state_bytes, true)).max(self.needed_bytes.load(Relaxed))
    }

    /// Counts a write against the last measurement.
    pub fn charge(&self, bytes: usize) {
        self.budget.fetch_sub(bytes as i64, Relaxed);
    }

    /// Whether writes have used up the space that the last measurement found.
    pub fn is_spent(&self) -> bool {
        self.budget.load(Relaxed) < 0 && !self.is_low()
    }

    /// Whether a write that does not fit now should wait, instead of being refused.
    pub fn is_reclaiming(&self) -> bool {
        self.is_reclaiming.load(Relaxed)
    }

    pub fn set_reclaiming(&self, is_reclaiming: bool, has_garbage: bool) {
        self.is_reclaiming.store(is_reclaiming, Relaxed);
        self.has_garbage.store(has_garbage, Relaxed);
    }

    /// Whether a write that has waited may take half of the margin. Its caller's view may keep
    /// replaced files on the disk, and so hold up the merge that it waits for.
    pub fn allows_overdraft(&self) -> bool {
        let overdraft = self.budget.load(Relaxed).min(0).unsigned_abs();
        self.has_garbage.load(Relaxed) && self.is_reclaiming() && overdraft < self.segment_bytes
    }

    pub fn set_allowance(&self, bytes: u64) {
        self.allowance.store(bytes, Relaxed);
    }

    /// Charges clean-up to the allowance, unless that is used up.
    pub fn spend_allowance(&self, bytes: u64) -> bool {
        let spend = |left: u64| (0 < left).then(|| left.saturating_sub(bytes));
        self.allowance.try_update(Relaxed, Relaxed, spend).is_ok()
    }

    /// Notes that a write was refused because this node's disk, or other voters', is short.
    pub fn note_refusal(&self) {
        self.has_refused.store(true, Relaxed);
    }

    /// Notes that a leader refuses a command, and returns the error.
    pub fn refuse(&self) -> Error {
        self.note_refusal();
        Error::Unavailable("the leader's disk is nearly full: free some space or enlarge it".into())
    }

    /// Whether a write was refused since the last call.
    pub fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Relaxed)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn short_disk_recovers_once_it_has_one_more_segment() {
        let space = super::Space::new(10);
        let free = [Some(120), Some(119), None, Some(129), Some(130), Some(120)];
        let is_low = free.map(|free| space.update(free, 0, 100));
        assert_eq!(is_low, [false, true, true, true, false, false]);
    }
}
