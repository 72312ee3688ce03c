//! Threads that run the Raft loop themselves. An event that stays queued shows as a deadlock.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use holdfast_node::events::Event;
use holdfast_node::threads::combiner::Combiner;

use super::Model;
use super::scene::{Node, clock};
use crate::sync::oneshot;
use crate::sync::thread::spawn;

pub const MODELS: &[Model] = &[
    Model {
        name: "combiner_finds_an_event_that_came_during_a_turn",
        preemptions: 3,
        scene: || event_during_turn(false),
    },
    Model {
        name: "raft_thread_finds_an_event_that_came_during_a_turn",
        preemptions: 3,
        scene: || event_during_turn(true),
    },
    Model {
        name: "combiner_passes_a_stop_to_the_raft_thread",
        preemptions: 3,
        scene: stop_is_passed,
    },
];

/// A second caller starts once a turn has emptied the queue, which is when the turn reads the
/// clock. Loom would seldom get there by itself, because it treats `try_lock` almost as `lock`.
fn event_during_turn(on_raft_thread: bool) {
    let Node { session, parts, .. } = Node::leading();
    let (events, is_armed) = (session.events.clone(), Arc::new(AtomicBool::new(false)));
    let (armed, (reply, response)) = (Arc::clone(&is_armed), oneshot::channel());
    let read = std::sync::Mutex::new(Some(Event::Read(reply)));
    let clock = move || {
        if armed.swap(false, SeqCst) {
            let (events, read) = (events.clone(), read.lock().unwrap().take().unwrap());
            spawn(move || {
                events.push(read);
                events.flush();
            });
            loom::thread::yield_now();
        }
        clock()
    };
    let raft = spawn(move || Combiner::run(parts.raft, clock));
    loom::thread::yield_now();
    is_armed.store(true, SeqCst);
    if on_raft_thread {
        session.events.send(Event::TakeSnapshot);
    } else {
        session.events.push(Event::TakeSnapshot);
        session.events.flush();
    }
    // A single voter confirms a read within one turn.
    assert!(matches!(response.blocking_recv(), Ok(Ok(_))));
    session.events.send(Event::Stop);
    raft.join().unwrap();
}

fn stop_is_passed() {
    let Node { session, parts, .. } = Node::leading();
    let raft = spawn(move || Combiner::run(parts.raft, clock));
    session.events.push(Event::Stop);
    session.events.flush();
    raft.join().unwrap();
    assert!(!session.monitor.leadership.borrow().is_leader);
}
