//! The apply thread, and those who wait for an index.

use super::Model;
use super::scene::{BEGUN, Node, entry};
use crate::sync::oneshot;
use crate::sync::thread::spawn;
use crate::types::{LogIndex, SnapshotMeta, Term};
use holdfast_node::Error;
use holdfast_node::driver::Machine;
use holdfast_node::events::Event;

pub const MODELS: &[Model] = &[
    Model {
        name: "read_waits_for_its_index_and_no_longer",
        preemptions: 3,
        scene: read_waits,
    },
    Model {
        name: "read_of_an_index_never_applied_is_let_go",
        preemptions: 3,
        scene: read_let_go,
    },
    Model {
        name: "apply_that_fails_stops_the_core_with_the_reason",
        preemptions: 3,
        scene: failed_restore,
    },
    Model {
        name: "snapshotter_ends_with_the_apply_thread",
        preemptions: 2,
        scene: snapshotter_ends,
    },
];

/// Two reads, of the first and of the second of two indices, asked while the
/// apply thread is anywhere: before, between, after.
fn read_waits() {
    let node = Node::leading();
    let board = &node.session.board;
    let parts = node.parts;
    let apply = spawn(move || parts.apply.run());
    let mut ports = parts.raft.core.ports;
    let answers = [1, 2].map(|offset| {
        let index = LogIndex(BEGUN.0 + offset);
        ports.apply(vec![entry(index.0)]);
        let (reply, answer) = oneshot::channel();
        ports.read_at(index, vec![reply]);
        (index, answer)
    });
    for (index, answer) in answers {
        let view = answer.blocking_recv().expect("answered").expect("a view");
        assert!(index <= view.meta.index);
        assert!(view.meta.index <= board.newest().meta.index);
    }
    // However the raft thread ends: the apply thread follows.
    drop(ports);
    let state = apply.join().expect("ended");
    assert_eq!(state.meta.index, board.applied());
}

fn read_let_go() {
    let node = Node::leading();
    let parts = node.parts;
    let apply = spawn(move || parts.apply.run());
    let ports = parts.raft.core.ports;
    let (reply, answer) = oneshot::channel();
    let reader = spawn(move || answer.blocking_recv());
    ports.read_at(LogIndex(BEGUN.0 + 1), vec![reply]);
    drop(ports);
    assert!(reader.join().expect("let go").is_err());
    apply.join().expect("ended");
}

/// A snapshot that is not there: nothing is applied any more, the core is
/// stopped and knows why, readers are let go.
fn failed_restore() {
    let node = Node::leading();
    let failure = &node.session.monitor.failure;
    let parts = node.parts;
    let apply = spawn(move || parts.apply.run());
    let mut ports = parts.raft.core.ports;
    ports.restore_snapshot(SnapshotMeta {
        index: LogIndex(9),
        term: Term(2),
        ..SnapshotMeta::default()
    });
    let (reply, answer) = oneshot::channel();
    ports.read_at(LogIndex(9), vec![reply]);
    assert!(answer.blocking_recv().is_err());
    assert!(matches!(parts.raft.events.recv(), Some(Event::Stop)));
    let error = failure.error();
    assert!(matches!(error, Some(Error::Failed { .. })));
    apply.join().expect("ended");
}

/// A snapshot is due while the core ends: the apply thread, which hands out the
/// view, and the snapshotter, which answers it, both end.
fn snapshotter_ends() {
    let node = Node::with(|it| it.snapshot_entries = BEGUN.0 + 1);
    let snapshots = &node.session.snapshots;
    let parts = node.parts;
    let apply = spawn(move || parts.apply.run());
    let snapshotter = spawn(move || parts.snapshotter.run());
    let mut ports = parts.raft.core.ports;
    ports.apply(vec![entry(BEGUN.0 + 1)]);
    drop(ports);
    let state = apply.join().expect("ended");
    snapshotter.join().expect("ended");
    for info in snapshots.newest_first() {
        assert!(info.meta.index <= state.meta.index);
    }
}
