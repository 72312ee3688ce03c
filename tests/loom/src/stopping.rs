//! Whole nodes that end: by being sealed, by a disk that fails, by a panic.
//! Everybody who asked for something is told something, and told the truth.

use holdfast_node::Error;
use holdfast_node::events::{Event, Output, Response};
use holdfast_node::extension::State;
use holdfast_node::threads::Parts;
use holdfast_node::threads::combiner::Combiner;

use super::Model;
use super::scene::{BEGUN, Counter, Node, clock, command};
use crate::sync::oneshot::RecvError;
use crate::sync::thread::{JoinHandle, spawn};
use crate::wal::WalReader;

pub const MODELS: &[Model] = &[
    Model {
        name: "core_that_stops_answers_all_who_ask_meanwhile",
        preemptions: 2,
        scene: core_stops,
    },
    Model {
        name: "core_that_is_stopped_by_its_disk_answers_all",
        preemptions: 2,
        scene: core_fails,
    },
    Model {
        name: "node_sealed_while_it_writes_tells_what_it_did",
        preemptions: 2,
        scene: node_sealed,
    },
    Model {
        name: "node_whose_disk_fails_ends_and_answers",
        preemptions: 2,
        scene: node_fails,
    },
];

/// Callers and the word to stop race for the raft thread; no other thread runs.
fn core_stops() {
    let node = Node::leading();
    let raft = node.parts.raft;
    let events = node.session.events.clone();
    let raft = spawn(move || Combiner::run(raft, clock));
    let other = events.clone();
    // Without a WAL thread nothing is ever committed.
    let writer = spawn(
        move || match other.propose(command()).unwrap().blocking_recv() {
            Ok(Err(Error::NotRunning | Error::OutcomeUnknown(_))) => {}
            other => panic!("{other:?}"),
        },
    );
    let read = events.request(Event::Read);
    events.send(Event::Stop);
    let answer = read.blocking_recv();
    assert!(matches!(answer, Ok(Ok(_) | Err(Error::NotRunning))));
    let late = events.request(Event::Read);
    raft.join().expect("ended");
    for read in [late, events.request(Event::Read)] {
        assert!(matches!(read.blocking_recv(), Ok(Err(Error::NotRunning))));
    }
    writer.join().expect("answered");
    assert!(!node.session.monitor.leadership.borrow().is_leader);
}

/// A write meets a disk that fails. It may be on it all the same.
fn core_fails() {
    let node = Node::leading();
    node.break_disk();
    let (raft, wal) = (node.parts.raft, node.parts.wal);
    let events = node.session.events.clone();
    let raft = spawn(move || Combiner::run(raft, clock));
    let wal = spawn(move || wal.run());
    let write = events.propose(command()).expect("it runs");
    let read = events.request(Event::Read);
    let answer = write.blocking_recv();
    let is_unknown = matches!(
        answer,
        Ok(Err(Error::OutcomeUnknown { .. } | Error::Failed { .. }))
    );
    assert!(is_unknown, "{answer:?}");
    assert!(matches!(
        read.blocking_recv(),
        Ok(Ok(_) | Err(Error::Failed(_) | Error::NotRunning))
    ));
    raft.join().expect("ended");
    wal.join().expect("ended");
    assert!(node.session.monitor.failure.error().is_some());
}

/// The threads of a node but the snapshotter, which has a model of its own:
/// loom has no room for five besides its first.
struct Running {
    raft: JoinHandle<()>,
    wal: JoinHandle<()>,
    apply: JoinHandle<State<Counter>>,
}

impl Running {
    fn start(parts: Parts<Counter>) -> Self {
        let Parts {
            raft, wal, apply, ..
        } = parts;
        Self {
            wal: spawn(move || wal.run()),
            apply: spawn(move || apply.run()),
            raft: spawn(move || Combiner::run(raft, clock)),
        }
    }

    /// In the order in which the node waits for them.
    fn join(self) -> State<Counter> {
        self.raft.join().expect("ended");
        self.wal.join().expect("ended");
        self.apply.join().expect("ended")
    }
}

/// A write and a read are on their way when the node is sealed.
fn node_sealed() {
    let node = Node::leading();
    let events = node.session.events.clone();
    let log = node.parts.raft.core.ports.session.log.clone();
    let threads = Running::start(node.parts);
    let write = events.propose(command()).expect("it runs");
    let read = events.request(Event::Read);
    events.send(Event::Stop);
    let state = threads.join();
    check_write(write, &state, &log);
    match read.blocking_recv() {
        Ok(Ok(view)) => assert!(BEGUN <= view.meta.index),
        Ok(Err(Error::NotRunning)) | Err(RecvError) => {}
        other => panic!("{:?}", other.map(drop)),
    }
}

/// The same, ended by the disk instead.
fn node_fails() {
    let node = Node::leading();
    node.break_disk();
    let events = node.session.events.clone();
    let log = node.parts.raft.core.ports.session.log.clone();
    let threads = Running::start(node.parts);
    let write = events.propose(command()).expect("it runs");
    // Nobody says stop: the failure alone ends every thread.
    let state = threads.join();
    assert!(node.session.monitor.failure.error().is_some());
    check_write(write, &state, &log);
}

/// What is in the log is applied after a restart, if not before.
fn check_write(answer: Response<Output<Counter>>, state: &State<Counter>, log: &WalReader) {
    let is_there = state.machine.0 == 1;
    let is_logged = log.entries(BEGUN.next(), BEGUN.next(), usize::MAX).is_ok();
    match answer.blocking_recv() {
        Ok(Ok(Some(()))) => assert!(is_there),
        Ok(Err(Error::NotRunning | Error::Failed { .. })) => {
            assert!(!is_there && !is_logged);
        }
        Ok(Err(Error::OutcomeUnknown { .. })) | Err(RecvError) => {}
        other => panic!("{other:?}"),
    }
}
