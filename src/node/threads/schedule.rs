//! Decides when a snapshot is due. All replicas choose the same indexes and so write equal files.
//! A new leader can therefore resume a stream that the old one began.

use crate::raft::Recovered;
use crate::settings::Settings;
use crate::types::{Entry, LogIndex};

#[derive(Default)]
pub struct Schedule {
    entries: u64,
    bytes: u64,
    /// The index of the newest snapshot, durable or begun. A failed one is not retried.
    pub index: LogIndex,
    /// A snapshot is requested, whether or not one is due.
    pub is_requested: bool,
    /// A caller waits for a snapshot that covers this index.
    pub wanted: Option<LogIndex>,
    /// Entry bytes since the last index at which a full snapshot was due.
    since_full: u64,
    /// The same for incremental ones. Both always count, because replicas switch to those at
    /// different indexes.
    since_incremental: u64,
}

impl Schedule {
    /// Counts the entries that recovery has applied, and requests a snapshot that was due then.
    pub fn after(settings: &Settings, log: &Recovered, is_incremental: bool) -> Self {
        let mut schedule = Self {
            entries: settings.snapshot_entries,
            bytes: settings.snapshot_bytes,
            index: log.snapshot.as_ref().map_or(LogIndex(0), |meta| meta.index),
            ..Self::default()
        };
        // From the start of the log, because the snapshot may be one that was requested.
        for entry in (log.entries.iter()).take_while(|it| it.index <= log.applied_index) {
            let is_due = schedule.count(entry, is_incremental);
            schedule.is_requested |= is_due && schedule.index < entry.index;
            // With large entries the log seldom reaches back to a multiple of the threshold.
            if entry.index == schedule.index {
                schedule.restart_incremental();
            }
        }
        schedule
    }

    /// Counts an applied entry, and returns whether a snapshot is due after it.
    pub fn count(&mut self, entry: &Entry, is_incremental: bool) -> bool {
        let count = |since: &mut u64, bytes: u64| {
            *since += entry.size() as u64;
            let is_due = entry.index.0.is_multiple_of(self.entries) || bytes <= *since;
            if is_due {
                *since = 0;
            }
            is_due
        };
        let full = count(&mut self.since_full, self.bytes);
        // An incremental one is cheap, so it comes after fewer bytes and keeps less in memory.
        let incremental = count(&mut self.since_incremental, self.bytes / 4);
        if is_incremental { incremental } else { full }
    }

    pub fn restart_incremental(&mut self) {
        self.since_incremental = 0;
    }

    /// Starts over from a received snapshot.
    pub fn installed(&mut self, index: LogIndex) {
        assert!(self.index < index);
        (self.index, self.since_full, self.since_incremental) = (index, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;
    use crate::tests::entry;
    use crate::types::SnapshotMeta;

    /// A full snapshot is due every 10 entries, and after the bytes of `size` entries.
    fn restarted(
        size: u64,
        snapshot: u64,
        log: RangeInclusive<u64>,
        is_incremental: bool,
    ) -> Schedule {
        let settings = Settings {
            snapshot_entries: 10,
            snapshot_bytes: size * entry(1).size() as u64,
            ..Settings::default()
        };
        let log = Recovered {
            snapshot: Some(SnapshotMeta {
                index: LogIndex(snapshot),
                ..SnapshotMeta::default()
            }),
            applied_index: LogIndex(*log.end()),
            entries: log.map(entry).collect(),
            ..Recovered::default()
        };
        Schedule::after(&settings, &log, is_incremental)
    }

    fn due(mut schedule: Schedule, indexes: RangeInclusive<u64>, is_incremental: bool) -> Vec<u64> {
        indexes
            .filter(|it| schedule.count(&entry(*it), is_incremental))
            .collect()
    }

    #[test]
    fn restart_moves_no_snapshot() {
        for (snapshot, last, was_due, next) in [
            (0, 1, false, &[4, 8, 10, 14, 18][..]),
            (10, 12, false, &[14, 18]),
            (10, 15, true, &[18]),
            (16, 16, false, &[18]),
        ] {
            let schedule = restarted(4, snapshot, 1..=last, false);
            assert_eq!(schedule.is_requested, was_due, "{last}");
            assert_eq!(due(schedule, last + 1..=19, false), next);
        }
    }

    #[test]
    fn checkpoints_do_not_depend_on_when_a_replica_became_incremental() {
        assert_eq!(due(restarted(12, 0, 1..=4, false), 5..=9, true), [6, 9]);
    }

    #[test]
    fn checkpoints_do_not_depend_on_where_a_restarted_log_begins() {
        assert_eq!(due(restarted(12, 3, 3..=4, true), 5..=9, true), [6, 9]);
    }
}
