//! The commands that a node applied most recently, kept in memory for DR secondaries.
//!
//! The buffer has a fixed size and no knowledge of its readers, so a secondary can neither
//! delay the primary nor hold back its compaction.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

/// A node fills its feed only while this storage entry exists.
pub const DR_STATE_PATH: &str = "core/dr/state";
/// The feed's capacity.
pub const FEED_BYTES_MAX: usize = 64 << 20;
const OVERHEAD_BYTES: usize = 64;

/// A log index and the encoded command that took effect there.
pub type AppliedCommand = (u64, Arc<[u8]>);

#[derive(Default)]
pub(crate) struct Feed {
    is_used: AtomicBool,
    window: Mutex<Window>,
}

/// Invariant: holds every command that took effect after `base`, up to and including `last`.
#[derive(Default)]
struct Window {
    base: u64,
    last: u64,
    commands: VecDeque<AppliedCommand>,
    bytes: usize,
}

impl Feed {
    /// Records an applied entry; `command` is `None` if it changed nothing. Skipping an index
    /// makes everything before it unavailable.
    pub(crate) fn record(&self, index: u64, command: Option<&Arc<[u8]>>) {
        self.is_used.store(true, Relaxed);
        let mut window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        if window.last + 1 != index {
            *window = Window {
                base: index - 1,
                ..Window::default()
            };
        }
        window.last = index;
        if let Some(command) = command {
            window.bytes += command.len() + OVERHEAD_BYTES;
            window.commands.push_back((index, Arc::clone(command)));
        }
        while FEED_BYTES_MAX < window.bytes
            && let Some((index, oldest)) = window.commands.pop_front()
        {
            window.bytes -= oldest.len() + OVERHEAD_BYTES;
            window.base = index;
        }
    }

    /// Frees the buffer.
    pub(crate) fn clear(&self) {
        if self.is_used.swap(false, Relaxed) {
            *self.window.lock().unwrap_or_else(PoisonError::into_inner) = Window::default();
        }
    }

    /// The commands after `base` up to and including `last`, if the feed has them all.
    pub(crate) fn between(&self, base: u64, last: u64) -> Option<Vec<AppliedCommand>> {
        let window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        let end_of = |bound| {
            window
                .commands
                .partition_point(|(index, _)| *index <= bound)
        };
        let is_covered = window.base <= base && base <= last && last <= window.last;
        is_covered.then(|| {
            window
                .commands
                .range(end_of(base)..end_of(last))
                .cloned()
                .collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn indexes(feed: &Feed, base: u64, last: u64) -> Option<Vec<u64>> {
        Some(
            feed.between(base, last)?
                .iter()
                .map(|(index, _)| *index)
                .collect(),
        )
    }

    #[test]
    fn feed_serves_a_range_completely_or_not_at_all() {
        let (feed, command) = (Feed::default(), Arc::from(vec![0; FEED_BYTES_MAX / 3]));
        feed.record(5, Some(&command));
        feed.record(6, None);
        feed.record(7, Some(&command));
        assert_eq!(indexes(&feed, 4, 7), Some(vec![5, 7]));
        assert_eq!(indexes(&feed, 5, 6), Some(vec![]));
        for (base, last) in [(3, 7), (4, 8), (7, 6)] {
            assert_eq!(indexes(&feed, base, last), None);
        }
        feed.record(8, Some(&command));
        assert_eq!(indexes(&feed, 4, 8), None, "the oldest was evicted");
        assert_eq!(indexes(&feed, 5, 8), Some(vec![7, 8]));
        feed.record(10, Some(&command));
        assert_eq!(indexes(&feed, 8, 10), None, "index 9 was skipped");
        assert_eq!(indexes(&feed, 9, 10), Some(vec![10]));
    }
}
