//! Which views reach the snapshotter, one turn at a time.

use std::ops::RangeInclusive;

use super::*;
use crate::disk::MemoryDisk;
use crate::raft::Recovered;
use crate::tests::{Journal, entry, owners, session, write_snapshot};

/// A thread that takes a snapshot every 10 entries.
struct Subject(ApplyThread<Journal>, Receiver<Published<Journal>>);

impl Subject {
    fn new() -> Self {
        let mut owners = owners(&MemoryDisk::new());
        owners.settings.snapshot_entries = 10;
        let schedule = Schedule::after(&owners.settings, &Recovered::default(), false);
        let (state, extension) = (State::empty(&*owners.extension), owners.extension.clone());
        let (thread, _, views) = ApplyThread::new(&session(owners), &extension, state, schedule);
        Self(thread, views)
    }

    /// Returns the index of the snapshot that begins.
    fn turn(&mut self, command: ApplyCommand<Journal>) -> Option<u64> {
        self.0.turn(command, 1).unwrap();
        Some(self.1.try_recv().ok()?.meta.index.0)
    }

    fn apply(&mut self, indexes: RangeInclusive<u64>) -> Option<u64> {
        self.turn(ApplyCommand::Apply(indexes.map(entry).collect(), vec![]))
    }
}

// A burst makes a snapshot due while one is being written, and then no entry follows (S13).
#[test]
fn snapshot_due_during_another_follows_it() {
    let mut it = Subject::new();
    assert_eq!(it.apply(1..=10), Some(10));
    assert_eq!(it.apply(11..=25), None, "one at a time");
    assert_eq!(it.turn(ApplyCommand::SnapshotEnded), Some(20));
    assert_eq!(it.turn(ApplyCommand::SnapshotEnded), None);
    assert_eq!(it.apply(26..=29), None);
    assert_eq!(it.apply(30..=34), Some(30));
}

#[test]
fn requested_snapshot_moves_none_that_is_due() {
    let mut it = Subject::new();
    assert_eq!(it.apply(1..=7), None);
    assert_eq!(it.turn(ApplyCommand::TakeSnapshot), Some(7));
    assert_eq!(it.apply(8..=13), None);
    assert_eq!(it.turn(ApplyCommand::TakeSnapshot), None);
    assert_eq!(it.turn(ApplyCommand::SnapshotEnded), Some(13));
    assert_eq!(it.turn(ApplyCommand::SnapshotEnded), None, "it covers 10");
    assert_eq!(it.apply(14..=21), Some(20));
}

// The replacement of a corrupt file must not wait for entries that may never come.
#[test]
fn requested_snapshot_is_taken_although_nothing_changed() {
    let mut it = Subject::new();
    assert_eq!(it.apply(1..=10), Some(10));
    assert_eq!(it.turn(ApplyCommand::SnapshotEnded), None);
    assert_eq!(it.turn(ApplyCommand::TakeSnapshot), Some(10));
}

#[test]
fn wanted_snapshot_is_taken_only_if_no_file_covers_it() {
    let mut it = Subject::new();
    let ensure = |index| ApplyCommand::EnsureSnapshot(LogIndex(index));
    assert_eq!(it.apply(1..=10), Some(10));
    assert_eq!(it.turn(ensure(10)), None);
    assert_eq!(it.turn(ApplyCommand::SnapshotEnded), Some(10), "it failed");

    assert_eq!(it.turn(ensure(10)), None);
    assert_eq!(it.apply(11..=13), None);
    write_snapshot(&it.0.session.snapshots, 10, |_| Ok(())).unwrap();
    assert_eq!(it.turn(ApplyCommand::SnapshotEnded), None);
    assert_eq!(it.turn(ensure(10)), None);
    assert_eq!(it.turn(ensure(11)), Some(13));
}

// The apply thread is behind with the snapshots that have arrived, and an own one is finished.
#[test]
fn received_snapshots_stay_until_they_are_loaded() {
    let mut it = Subject::new();
    let snapshots = Arc::clone(&it.0.session.snapshots);
    let write = |index| write_snapshot(&snapshots, index, |_| Ok(())).unwrap().meta;
    for meta in [20, 30, 40].map(write) {
        it.turn(ApplyCommand::Restore(meta));
    }
    assert_eq!(it.0.state.meta.index, LogIndex(40));
    let applied = || it.0.session.board.applied();
    snapshots.add(|| Ok::<_, ()>(()), applied).unwrap();
    assert_eq!(snapshots.newest_first().len(), 2);
}
