//! Snapshot files that become corrupt, on a disk in memory.

use std::sync::Arc;

use super::*;
use crate::disk::MemoryDisk;
use crate::snapshots::Snapshots;
use crate::sync::queue::Receiver;
use crate::tests::{Journal, owners, write_snapshot};

struct Kept {
    disk: MemoryDisk,
    snapshots: Arc<Snapshots>,
    replacing: Replacement<'static, Journal>,
    events: Receiver<Event<Journal>>,
    applied: u64,
}

impl Kept {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        let (snapshots, (sender, events)) = (owners(&disk).snapshots, Events::new());
        let owned = Box::leak(Box::new((
            snapshots.files.clone(),
            Corruption::default(),
            sender,
        )));
        Self {
            disk,
            snapshots,
            replacing: Replacement::new(&owned.0, &owned.1, &owned.2),
            events,
            applied: 0,
        }
    }

    /// Writes a snapshot this many entries after the last.
    fn write(&mut self, entries: u64) -> SnapshotInfo {
        self.applied += entries;
        write_snapshot(&self.snapshots, self.applied, |_| Ok(())).unwrap()
    }

    fn corrupt(&self, info: &SnapshotInfo) {
        self.disk.overwrite(&info.path, 100, b"rot").unwrap();
    }

    /// Whether another snapshot was requested since the last call.
    fn is_requested(&self) -> bool {
        matches!(self.events.try_recv(), Ok(Event::TakeSnapshot))
    }

    fn indexes(&self) -> Vec<LogIndex> {
        let all = self.snapshots.files.all();
        all.iter().map(|info| info.meta.index).collect()
    }
}

#[test]
fn corrupt_snapshot_beside_a_valid_one_is_quarantined_at_once() {
    let mut kept = Kept::new();
    kept.write(3);
    let newest = kept.write(2);
    kept.corrupt(&newest);
    kept.replacing.replace(&newest);
    assert_eq!(kept.indexes(), [LogIndex(3)]);
    assert!(kept.is_requested());
    assert_eq!(kept.replacing.corruption.scrub().repaired, 1);
}

#[test]
fn file_that_reads_well_the_second_time_stays() {
    let mut kept = Kept::new();
    kept.write(3);
    let newest = kept.write(2);
    kept.replacing.replace(&newest);
    assert_eq!(kept.indexes(), [LogIndex(3), LogIndex(5)]);
    assert!(!kept.is_requested());
    assert_eq!(kept.replacing.corruption.scrub().findings, []);
}

/// A single node has no peer to ask if it stops in between.
#[test]
fn last_file_is_quarantined_only_when_there_is_another() {
    let mut kept = Kept::new();
    let last = kept.write(3);
    kept.corrupt(&last);
    kept.replacing.replace(&last);
    kept.replacing.finish();
    assert_eq!(kept.indexes(), [LogIndex(3)]);
    assert!(kept.is_requested());
    kept.write(1);
    kept.replacing.finish();
    assert_eq!(kept.indexes(), [LogIndex(4)]);
    let broken = kept.snapshots.files.broken();
    assert_eq!(broken.len(), 1);
    assert_eq!(kept.replacing.corruption.scrub().repaired, 1);
}

/// Nothing was applied since: the new file takes the name of the bad one.
#[test]
fn file_that_took_the_name_of_the_last_one_stays() {
    let mut kept = Kept::new();
    let last = kept.write(3);
    kept.corrupt(&last);
    kept.replacing.replace(&last);
    assert_eq!(kept.write(0).path, last.path);
    kept.replacing.finish();
    kept.replacing.finish();
    assert_eq!(kept.indexes(), [LogIndex(3)]);
    assert_eq!(kept.snapshots.files.broken(), []);
    assert_eq!(kept.replacing.corruption.scrub().repaired, 1);
    kept.snapshots.files.verify(&last).unwrap();
}

#[test]
fn node_has_two_snapshots_long_before_they_are_due() {
    let mut kept = Kept::new();
    let long_ago = |kept: &mut Kept| kept.replacing.counted_at = Instant::now() - EARLY;
    kept.replacing.ensure_two(LogIndex(1)..=LogIndex(3));
    assert!(!kept.is_requested(), "it has just begun");
    long_ago(&mut kept);
    kept.replacing.ensure_two(LogIndex(1)..=LogIndex(0));
    assert!(!kept.is_requested(), "there is nothing yet");
    for applied in [3, 5] {
        long_ago(&mut kept);
        kept.replacing.ensure_two(LogIndex(1)..=LogIndex(applied));
        assert!(kept.is_requested());
        kept.write(applied - kept.applied);
        long_ago(&mut kept);
        kept.replacing.ensure_two(LogIndex(1)..=LogIndex(applied));
        assert!(!kept.is_requested(), "nothing has happened since");
    }
    long_ago(&mut kept);
    kept.replacing.ensure_two(LogIndex(1)..=LogIndex(9));
    assert!(!kept.is_requested(), "the next is due at its time");
    long_ago(&mut kept);
    kept.replacing.ensure_two(LogIndex(6)..=LogIndex(9));
    assert!(
        kept.is_requested(),
        "a repaired log begins after the newer one"
    );
}
