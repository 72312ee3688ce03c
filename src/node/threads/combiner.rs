//! Lets the thread that has an event run the Raft loop itself (flat combining). Waking another
//! thread costs more than a turn.
//!
//! No such thread waits for the loop. If the loop is busy, its holder finds the event, because it
//! checks the queue after unlocking. The Raft thread handles the timers, the events of background
//! threads, and whatever a holder leaves after `TURNS_MAX` turns.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::raft_loop::RaftLoop;
use crate::events::{Event, Runner};
use crate::lock::Lock;
use crate::machine::StateMachine;
use crate::sync::Mutex;
use crate::sync::queue::{self, Receiver, Sender};
use crate::types::Millis;

/// Bounds the time for which the loop keeps a thread from its own work.
const TURNS_MAX: usize = 3;

pub struct Combiner<M: StateMachine, C> {
    /// The loop, and when the Raft thread wakes by itself. `None` once the loop has ended.
    state: Mutex<Option<(RaftLoop<M>, Millis)>>,
    queue: Arc<Receiver<Event<M>>>,
    /// Wakes the Raft thread.
    alarm: Sender<()>,
    clock: C,
}

impl<M: StateMachine, C: Fn() -> Millis + Send + Sync + 'static> Combiner<M, C> {
    /// The Raft thread.
    pub fn run(mut raft: RaftLoop<M>, clock: C) {
        raft.begin(clock());
        let ((alarm, alarms), events) = (queue::channel(), raft.session().events.clone());
        let this = Arc::new(Self {
            queue: Arc::clone(&raft.events),
            state: Mutex::new(Some((raft, Millis(0)))),
            alarm,
            clock,
        });
        events.attach(this.clone());
        while let Some(wakes_at) = this.own_turn() {
            if queue::is_empty(&this.queue) {
                let wait = wakes_at.0.saturating_sub((this.clock)().0);
                let _ = alarms.recv_timeout(Duration::from_millis(wait));
            }
            while alarms.try_recv().is_ok() {}
        }
    }

    /// Returns when the next turn is due, or closes the loop.
    fn own_turn(&self) -> Option<Millis> {
        let mut state = self.state.locked();
        let (raft, wakes_at) = state.as_mut().expect("only the Raft thread ends the loop");
        raft.core.ports.is_borrowed = false;
        if let Some(deadline) = self.turn(raft) {
            *wakes_at = deadline;
            return Some(deadline);
        }
        state.take()?.0.close();
        None
    }

    /// Returns the next deadline, or `None` if the loop must end. A panic stops the node, but not
    /// the thread that happens to hold the loop.
    fn turn(&self, raft: &mut RaftLoop<M>) -> Option<Millis> {
        if raft.is_running() && catch_unwind(AssertUnwindSafe(|| raft.turn(&self.clock))).is_err() {
            raft.abort();
        }
        raft.is_running().then(|| raft.deadline())
    }
}

impl<M: StateMachine, C: Fn() -> Millis + Send + Sync + 'static> Runner for Combiner<M, C> {
    fn wake(&self) {
        let _ = self.alarm.send(());
    }

    fn help(&self) {
        let mut turns = 0..TURNS_MAX;
        while !queue::is_empty(&self.queue) {
            if turns.next().is_none() {
                return self.wake();
            }
            let mut state = self.state.try_lock();
            let Ok(Some((raft, wakes_at))) = state.as_deref_mut() else {
                return;
            };
            raft.core.ports.is_borrowed = true;
            let may_block = raft.core.now < raft.blocks_until;
            let deadline = if may_block { None } else { self.turn(raft) };
            if deadline < Some(*wakes_at) {
                *wakes_at = Millis(0);
                drop(state);
                // The Raft thread takes a turn, so it also finds what is left in the queue.
                return self.wake();
            }
        }
    }
}
