//! The commands that a node applied most recently, kept in memory for DR secondaries and for
//! continuous archiving, and their [notes](super::notes) for event streams.
//!
//! The buffer has a fixed size and no knowledge of its readers, so a reader can neither
//! delay the node nor hold back its compaction.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use super::notes::{self, Notes};
use crate::clock;
use crate::types::{NOTE_PREFIX, Precondition, Transaction};

/// A node fills its feed while this storage entry exists.
pub const DR_STATE_PATH: &str = "core/dr/state";
/// While this entry exists, a node fills its feed and the leader timestamps every transaction.
pub const CONTINUOUS_PATH: &str = "core/raft/snapshot-auto/continuous";
/// The feed's capacity.
pub const FEED_BYTES_MAX: usize = 64 << 20;
const OVERHEAD_BYTES: usize = 64;

/// A timestamp is a precondition that `<prefix><microseconds since 1970>` is absent. Nothing is
/// stored there, so it changes no outcome and needs no new log command.
const TIMESTAMP_PREFIX: &str = "core/raft/time/";

/// A log index and the encoded command that took effect there.
pub type AppliedCommand = (u64, Arc<[u8]>);

/// A log entry that took effect.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Applied {
    /// Its log index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The digest of the state before it.
    pub previous_digest: u128,
    /// The digest of the state after it.
    pub digest: u128,
    /// The encoded command; `None` for a restore, which replaced the state.
    pub command: Option<Arc<[u8]>>,
}

/// When the leader proposed `transaction`, in microseconds since 1970.
#[must_use]
pub fn timestamp_of(transaction: &Transaction) -> Option<u64> {
    let key = &transaction.preconditions.last()?.key;
    key.strip_prefix(TIMESTAMP_PREFIX)?.parse().ok()
}

#[derive(Default)]
pub(crate) struct Feed {
    is_used: AtomicBool,
    is_timestamped: AtomicBool,
    window: Mutex<Window>,
    pub(crate) notes: Notes,
}

/// Invariant: holds every entry that took effect after `base`, up to and including `last`.
#[derive(Default)]
struct Window {
    base: u64,
    last: u64,
    applied: VecDeque<Applied>,
    bytes: usize,
}

impl Applied {
    fn bytes(&self) -> usize {
        self.command.as_ref().map_or(0, |command| command.len()) + OVERHEAD_BYTES
    }
}

impl Feed {
    /// Records the entry at `index`; `applied` is `None` if it had no effect. Skipping an index
    /// makes everything before it unavailable.
    pub(crate) fn record(&self, index: u64, applied: Option<Applied>) {
        self.is_used.store(true, Relaxed);
        let mut window = self.window();
        if window.last + 1 != index {
            *window = Window {
                base: index - 1,
                ..Window::default()
            };
        }
        window.last = index;
        if let Some(applied) = applied {
            window.bytes += applied.bytes();
            window.applied.push_back(applied);
        }
        while FEED_BYTES_MAX < window.bytes
            && let Some(oldest) = window.applied.pop_front()
        {
            window.bytes -= oldest.bytes();
            window.base = oldest.index;
        }
    }

    /// Frees the buffer.
    pub(crate) fn clear(&self) {
        if self.is_used.swap(false, Relaxed) {
            *self.window() = Window::default();
        }
    }

    /// What took effect after `base` up to and including `last`, if the feed has all of it.
    pub(crate) fn applied(&self, base: u64, last: u64) -> Option<Vec<Applied>> {
        let window = self.window();
        let end_of = |bound| window.applied.partition_point(|it| it.index <= bound);
        let is_covered = window.base <= base && base <= last && last <= window.last;
        let range = || window.applied.range(end_of(base)..end_of(last));
        is_covered.then(|| range().cloned().collect())
    }

    /// As [`Self::applied`], unless a restore is among them.
    pub(crate) fn between(&self, base: u64, last: u64) -> Option<Vec<AppliedCommand>> {
        let applied = self.applied(base, last)?.into_iter();
        applied.map(|it| Some((it.index, it.command?))).collect()
    }

    pub(crate) fn set_timestamped(&self, is_timestamped: bool) {
        self.is_timestamped.store(is_timestamped, Relaxed);
    }

    /// Adds the current time to a transaction that is about to be proposed, if that is turned on.
    /// An empty note tells it from that of an older leader, whose changes have no events.
    pub(crate) fn stamp(&self, transaction: &mut Transaction) {
        if notes::split(transaction).0.is_empty() {
            notes::attach(transaction, NOTE_PREFIX.to_owned());
        }
        if self.is_timestamped.load(Relaxed) {
            let now = clock::now().duration_since(SystemTime::UNIX_EPOCH);
            let now = now.unwrap_or_default();
            transaction.preconditions.push(Precondition {
                key: format!("{TIMESTAMP_PREFIX}{}", now.as_micros() as u64),
                expected: None,
            });
        }
    }

    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Feed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Feed")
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

    fn applied(index: u64, command: Option<&Arc<[u8]>>) -> Option<Applied> {
        Some(Applied {
            index,
            term: 1,
            previous_digest: 0,
            digest: 0,
            command: command.cloned(),
        })
    }

    #[test]
    fn restore_ends_a_range_of_commands_and_keeps_those_before_it() {
        let (feed, command) = (Feed::default(), Arc::from([0]));
        feed.record(1, applied(1, Some(&command)));
        feed.record(2, applied(2, None));
        feed.record(3, applied(3, Some(&command)));
        assert_eq!(indexes(&feed, 0, 1), Some(vec![1]));
        assert_eq!(indexes(&feed, 1, 3), None);
        assert_eq!(indexes(&feed, 2, 3), Some(vec![3]));
        assert_eq!(feed.applied(0, 3).unwrap().len(), 3);
    }

    #[test]
    fn feed_serves_a_range_completely_or_not_at_all() {
        let (feed, command) = (Feed::default(), Arc::from(vec![0; FEED_BYTES_MAX / 3]));
        feed.record(5, applied(5, Some(&command)));
        feed.record(6, None);
        feed.record(7, applied(7, Some(&command)));
        assert_eq!(indexes(&feed, 4, 7), Some(vec![5, 7]));
        assert_eq!(indexes(&feed, 5, 6), Some(vec![]));
        for (base, last) in [(3, 7), (4, 8), (7, 6)] {
            assert_eq!(indexes(&feed, base, last), None);
        }
        feed.record(8, applied(8, Some(&command)));
        assert_eq!(indexes(&feed, 4, 8), None, "the oldest was evicted");
        assert_eq!(indexes(&feed, 5, 8), Some(vec![7, 8]));
        feed.record(10, applied(10, Some(&command)));
        assert_eq!(indexes(&feed, 8, 10), None, "index 9 was skipped");
        assert_eq!(indexes(&feed, 9, 10), Some(vec![10]));
    }
}
