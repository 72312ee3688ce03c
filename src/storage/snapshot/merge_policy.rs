//! Decides which tables to merge, and how far checkpoints may run ahead of a merge.

use std::ops::Range;
use std::sync::Arc;

use super::table::{self, Table};
use crate::store::Totals;
use crate::types::LogIndex;

/// A table is merged with all newer ones once they are this many times its size. Each byte is
/// then rewritten once each time the data above it grows fourfold.
const GROWTH: u64 = 3;
/// The largest usual checkpoint, by which the tables can overshoot a limit.
const CHECKPOINT_BYTES: u64 = 32 << 20;
/// Fewer tombstones slow no list noticeably.
const TOMBSTONES_MIN: u64 = 512;
/// What a quiet node rewrites at most in order to drop one tombstone.
const RECORDS_PER_TOMBSTONE: u64 = 128;
const BYTES_PER_TOMBSTONE: u64 = 64 << 10;
/// A hash, and the part of a long key that it does not share with the one before.
const MIRROR_ENTRY_BYTES: u64 = 96;

/// What the node tells its merges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conditions {
    /// How much more the tables may take before the node refuses writes.
    pub spare_bytes: u64,
    /// The node writes next to nothing.
    pub is_quiet: bool,
    /// No value that was dead at this index may stay.
    pub purge: LogIndex,
    /// The entries are known not to match their digest. Merges must still free space.
    pub is_inconsistent: bool,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            spare_bytes: u64::MAX,
            is_quiet: false,
            purge: LogIndex(0),
            is_inconsistent: false,
        }
    }
}

/// What a stack of tables holds. Sizes are weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The entries.
    pub live_bytes: u64,
    /// Their number.
    pub live_count: u64,
    /// The overwritten and deleted records, and the tombstones.
    pub dead_bytes: u64,
    /// The number of tombstones.
    pub tombstones: u64,
}

impl Usage {
    pub(super) fn of(tables: &[Arc<Table>], totals: Totals) -> Self {
        let live_bytes = table::weight(totals.count, totals.bytes);
        let weights = tables.iter().map(|it| it.weight());
        let tombstones = tables.iter().map(|it| it.tombstones());
        Self {
            live_bytes,
            live_count: totals.count,
            dead_bytes: sum(weights).saturating_sub(live_bytes),
            tombstones: sum(tombstones),
        }
    }

    /// Whether the output of a merge of all tables fits.
    #[must_use]
    pub fn fits(&self, free_bytes: u64) -> bool {
        self.merge_bytes() < free_bytes
    }

    /// About the most that this output takes.
    #[must_use]
    pub fn merge_bytes(&self) -> u64 {
        file_bytes_max(self.live_count, self.live_bytes)
    }

    /// Whether all tables should be merged. On a short disk that begins while half of the space
    /// for dead records is left, so that writes need not be refused meanwhile.
    #[must_use]
    pub fn is_wasteful(&self, conditions: &Conditions) -> bool {
        let available = self.dead_bytes.saturating_add(conditions.spare_bytes);
        let usual = (self.live_bytes / 2).saturating_sub(CHECKPOINT_BYTES);
        let tolerated = (available / 2).clamp(self.live_bytes / 32, usual.max(self.live_bytes / 3));
        let worthwhile = TOMBSTONES_MIN
            .max(self.live_count / RECORDS_PER_TOMBSTONE)
            .max(self.live_bytes / BYTES_PER_TOMBSTONE);
        tolerated < self.dead_bytes || conditions.is_quiet && worthwhile <= self.tombstones
    }

    /// By how much the dead records may grow during a merge of all tables. With its output, the
    /// tables then stay within three times the state.
    pub(super) fn headroom(&self, conditions: &Conditions) -> u64 {
        let usual =
            (self.dead_bytes_max().saturating_sub(self.dead_bytes)).max(self.live_bytes / 8);
        // The views that wait for a checkpoint keep the inputs until after that checkpoint.
        let usual = usual.saturating_sub(CHECKPOINT_BYTES);
        (usual.min(conditions.spare_bytes / 2)).max(self.live_bytes / 32)
    }

    /// Whether a merge of all tables that begins later still keeps them within that size.
    pub(super) fn can_wait(&self) -> bool {
        self.dead_bytes < self.dead_bytes_max().saturating_sub(self.live_bytes / 8)
    }

    fn dead_bytes_max(&self) -> u64 {
        (self.live_bytes / 4 * 3).saturating_sub(CHECKPOINT_BYTES)
    }
}

/// About the most that a table and its mirror take for `count` entries of this weight.
pub(super) fn file_bytes_max(count: u64, bytes: u64) -> u64 {
    let mirror = count.saturating_mul(MIRROR_ENTRY_BYTES).min(bytes);
    sum([bytes, bytes / 16, mirror].into_iter())
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

/// The oldest table from `first` on that the newer ones have outgrown, together with them.
/// `weights` are ordered from oldest to newest.
pub(super) fn outgrown(weights: &[u64], first: usize, free_bytes: u64) -> Option<Range<usize>> {
    let rest = |from: usize| sum(weights[from..].iter().copied());
    // Such a merge frees nothing, so it leaves as much space as it takes.
    let is_due = |at: &usize| weights[*at] <= rest(at + 1) / GROWTH && rest(*at) <= free_bytes / 2;
    let from = (first..weights.len().saturating_sub(1)).find(is_due)?;
    Some(from..weights.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(live_bytes: u64, dead_bytes: u64) -> Usage {
        Usage {
            live_bytes,
            dead_bytes,
            ..Usage::default()
        }
    }

    /// Adds `count` tables of weight 100. Returns how often each byte was written, and the most
    /// tables that there were.
    fn grow(mut weights: Vec<u64>, count: u64, is_overwritten: bool) -> (u64, usize) {
        let (mut live, mut written, mut most) = (weights.iter().sum::<u64>(), 0, 0);
        let choose = |weights: &[u64], live| {
            let usage = usage(live, weights.iter().sum::<u64>() - live);
            let all = usage.is_wasteful(&Conditions::default());
            (all.then_some(0..weights.len())).or(outgrown(weights, 0, u64::MAX))
        };
        for _ in 0..count {
            weights.push(100);
            written += 100;
            live += if is_overwritten { 0 } else { 100 };
            most = most.max(weights.len());
            while let Some(range) = choose(&weights, live) {
                let merged = weights.drain(range).sum::<u64>().min(live);
                written += merged;
                weights.push(merged);
            }
            assert!(weights.iter().sum::<u64>() <= live + live / 2);
        }
        (written.div_ceil(100 * count), most)
    }

    #[test]
    fn writes_and_tables_grow_with_the_logarithm_of_the_state() {
        assert_eq!(grow(Vec::new(), 64, false), (4, 10));
        assert_eq!(grow(Vec::new(), 4096, false), (6, 19));
        assert_eq!(grow(vec![409_600], 20_000, true), (8, 17));
    }

    /// One checkpoint overshoots the headroom, and another comes before the inputs are removed.
    #[test]
    fn headroom_leaves_space_for_the_checkpoints_around_a_merge() {
        for (live_mib, dead_mib) in [(200, 100), (400, 200), (1024, 520), (10_240, 5200)] {
            let it = usage(live_mib << 20, dead_mib << 20);
            let dead = it.dead_bytes + it.headroom(&Conditions::default()) + 2 * CHECKPOINT_BYTES;
            let peak = 2 * it.live_bytes + dead;
            // With parity.
            assert!(peak + peak / 28 <= 3 * it.live_bytes, "{live_mib} MiB");
        }
    }

    #[test]
    fn merge_needs_space_for_its_output() {
        assert!(usage(800, 210).fits(900) && !usage(800, 210).fits(800));
        assert_eq!(outgrown(&[900, 10, 10, 10, 10], 0, 80), Some(1..5));
        assert_eq!(outgrown(&[900, 10, 10, 10, 10], 0, 79), None);
    }

    #[test]
    fn merge_begins_before_the_disk_is_short() {
        for (dead, spare_bytes, is_due) in [
            (66, 1000, false),
            (67, 1000, true),
            (39, 41, false),
            (41, 39, true),
            (7, 0, true),
            (6, 0, false),
        ] {
            let conditions = Conditions {
                spare_bytes,
                ..Conditions::default()
            };
            assert_eq!(usage(200, dead).is_wasteful(&conditions), is_due, "{dead}");
        }
    }
}
