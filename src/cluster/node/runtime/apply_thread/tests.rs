//! One turn at a time, without threads.

use std::path::Path;

use super::*;
use crate::disk::MemoryDisk;
use crate::snapshot::SnapshotDirectory;
use crate::sync::queue::{Nothing, channel};
use crate::types::{EntryPayload, Term};

fn entry(index: u64) -> Entry {
    Entry {
        index: LogIndex(index),
        term: Term(1),
        payload: EntryPayload::Noop,
    }
}

fn entries(indexes: std::ops::RangeInclusive<u64>) -> ApplyCommand {
    ApplyCommand::Apply {
        entries: indexes.map(entry).collect(),
        waiters: Vec::new(),
    }
}

/// A thread that takes a snapshot after 10 entries, and where its pictures go.
fn thread() -> (ApplyThread, Receiver<View>) {
    let disk = Arc::new(MemoryDisk::new());
    let folder = SnapshotDirectory::open(disk, Path::new("/snapshots")).unwrap();
    let (_commands, receiver) = channel();
    let (snapshotter, views) = channel();
    let (events, _events) = EventSender::new();
    let store = Store::new();
    let thread = ApplyThread {
        board: Arc::new(Board::new(store.view())),
        store,
        commands: receiver,
        snapshotter,
        snapshots: Arc::new(Snapshots::new(folder)),
        thresholds: SnapshotThresholds {
            entries: 10,
            bytes: 1 << 20,
        },
        failure: Arc::new(Failure::new(
            Arc::new(|reason| panic!("{reason}")),
            Arc::new(|reason| panic!("{reason}")),
        )),
        events,
        checkpoint_interval: 1000,
        timeline: Arc::default(),
        state: ApplyState::default(),
    };
    (thread, views)
}

// A burst makes the next snapshot due while one is still being written, and
// then nothing more comes: what is due must not be forgotten (S13).
#[test]
fn snapshot_due_during_another_follows_it() {
    let (mut thread, views) = thread();
    thread.turn(entries(1..=10), 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(10));
    thread.turn(entries(11..=25), 1).unwrap();
    assert!(
        matches!(views.try_recv(), Err(Nothing::Yet)),
        "one at a time"
    );
    thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(20));
    thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
    thread.turn(entries(26..=29), 1).unwrap();
    assert!(matches!(views.try_recv(), Err(Nothing::Yet)));
}

// Otherwise what one leader sent of its snapshot would be of no use to the next.
#[test]
fn replicas_take_snapshots_of_the_same_positions() {
    let taken = |groups: &[u64], bytes| {
        let (mut thread, views) = thread();
        thread.thresholds.bytes = bytes;
        let (mut next, mut taken) = (1, Vec::new());
        for last in groups {
            thread.turn(entries(next..=*last), 1).unwrap();
            next = last + 1;
            if let Ok(view) = views.try_recv() {
                taken.push(view.applied_index().0);
            }
            thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
        }
        taken
    };
    assert_eq!(taken(&[3, 11, 12, 23, 34], u64::MAX), [10, 20, 30]);
    assert_eq!(taken(&[10, 19, 28, 34], u64::MAX), [10, 20, 30]);
    let each = entry(1).size() as u64;
    assert_eq!(taken(&[3, 5, 9, 11, 15], 4 * each), [4, 8, 10, 14]);
    assert_eq!(taken(&[4, 8, 10, 14], 4 * each), [4, 8, 10, 14]);
}

#[test]
fn restart_moves_none_of_these_positions() {
    let each = entry(1).size() as u64;
    let restarted = |snapshot: u64, last: u64| {
        let (mut thread, views) = thread();
        thread.thresholds.bytes = 4 * each;
        let replayed: Vec<Entry> = (1..=last).map(entry).collect();
        for entry in &replayed {
            thread.store.apply(entry);
        }
        let recovered = Recovered {
            snapshot: Some(SnapshotMeta {
                index: LogIndex(snapshot),
                ..SnapshotMeta::default()
            }),
            entries: replayed,
            ..Recovered::default()
        };
        thread.state = ApplyState::after(&recovered, &thread.store, thread.thresholds);
        (thread, views)
    };
    let (mut thread, views) = restarted(10, 12);
    thread.turn(entries(13..=15), 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(14));
    // It was due while nobody could take it.
    let (mut thread, views) = restarted(10, 15);
    thread.turn(entries(16..=16), 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(16));
    thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
    thread.turn(entries(17..=19), 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(18));
    // The snapshot on the disk is that one.
    let (mut thread, views) = restarted(16, 16);
    thread.turn(entries(17..=19), 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(18));
}

/// The indexes of the checkpoints up to 9, when one is due after every three entries.
fn checkpoints(thread: &mut ApplyThread, views: &Receiver<View>) -> Vec<u64> {
    store::make_incremental(&mut thread.store);
    let later = thread.store.applied_index().0 + 1..=9;
    let turn = |index| {
        thread.turn(entries(index..=index), 1).unwrap();
        thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
        Some(views.try_recv().ok()?.applied_index().0)
    };
    later.filter_map(turn).collect()
}

#[test]
fn checkpoints_do_not_depend_on_when_a_replica_switched_to_tables() {
    let (mut thread, views) = thread();
    thread.thresholds.bytes = 12 * entry(1).size() as u64;
    thread.turn(entries(1..=4), 1).unwrap();
    assert_eq!(checkpoints(&mut thread, &views), [6, 9]);
}

#[test]
fn checkpoints_do_not_depend_on_where_a_restarted_log_begins() {
    let (mut thread, views) = thread();
    thread.thresholds.bytes = 12 * entry(1).size() as u64;
    (1..=4).for_each(|index| drop(thread.store.apply(&entry(index))));
    store::make_incremental(&mut thread.store);
    let recovered = Recovered {
        snapshot: Some(SnapshotMeta {
            index: LogIndex(3),
            ..SnapshotMeta::default()
        }),
        entries: (3..=4).map(entry).collect(),
        ..Recovered::default()
    };
    thread.state = ApplyState::after(&recovered, &thread.store, thread.thresholds);
    assert_eq!(checkpoints(&mut thread, &views), [6, 9]);
}

#[test]
fn snapshot_asked_for_moves_none_of_those_that_are_due() {
    let (mut thread, views) = thread();
    thread.turn(entries(1..=7), 1).unwrap();
    thread.turn(ApplyCommand::TakeSnapshot, 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(7));
    thread.turn(entries(8..=13), 1).unwrap();
    thread.turn(ApplyCommand::TakeSnapshot, 1).unwrap();
    thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(13));
    thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
    assert!(matches!(views.try_recv(), Err(Nothing::Yet)), "10 is in it");
    thread.turn(entries(14..=21), 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(20));
}

// The newest file was damaged and set aside: another must not wait for entries
// that may never come.
#[test]
fn snapshot_asked_for_is_taken_though_nothing_changed() {
    let (mut thread, views) = thread();
    thread.turn(entries(1..=10), 1).unwrap();
    views.try_recv().unwrap();
    thread.turn(ApplyCommand::SnapshotEnded, 1).unwrap();
    thread.turn(ApplyCommand::TakeSnapshot, 1).unwrap();
    assert_eq!(views.try_recv().unwrap().applied_index(), LogIndex(10));
}
