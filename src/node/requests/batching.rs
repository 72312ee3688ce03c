//! Passes concurrent requests to the Raft loop in batches.
//!
//! A round of replication or ReadIndex wakes several threads on every node, so it costs
//! far more than one request in it. Under load, a request therefore waits until the
//! previous batch is answered, or for [`HOLD_MAX`]. The order of requests is preserved,
//! and the delay is indistinguishable from a slow client, so it cannot affect safety.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::events::{Event, Events};
use crate::lock::Lock;
use crate::machine::StateMachine;

/// The most latency that batching adds when rounds are slow, as between regions.
const HOLD_MAX: Duration = Duration::from_millis(4);
/// A batch of this size outweighs the cost of its round, so rounds may overlap.
const HELD_MAX: usize = 512;
/// How often the flusher yields to other tasks while its batch grows.
const YIELDS_MAX: usize = 8;
/// Raft runs one ReadIndex round at a time, so holding a read costs it little.
const UNBATCHED_READS: usize = 4;
/// Up to here, overlapping rounds give a lower latency than batches.
const UNBATCHED_WRITES: usize = 16;

/// The batches of one kind of request.
pub struct Batcher<M: StateMachine> {
    events: Arc<Events<M>>,
    /// This many requests may be outstanding before any is held.
    unbatched_max: usize,
    hold_max: Duration,
    state: Mutex<State<M>>,
    answered: Notify,
}

struct State<M: StateMachine> {
    held: Vec<Event<M>>,
    /// Callers that await an answer, including those whose request is held.
    callers: usize,
    /// While a [`Flusher`] exists: when it started or last sent a batch.
    flushed_at: Option<Instant>,
}

/// Counts a caller until it has its answer or gives up.
#[must_use]
pub struct Outstanding<M: StateMachine>(Arc<Batcher<M>>);

/// Sends batches until the load drops. Dropping it sends what is still held.
struct Flusher<M: StateMachine>(Arc<Batcher<M>>);

impl<M: StateMachine> Batcher<M> {
    pub fn for_reads(events: Arc<Events<M>>) -> Arc<Self> {
        Self::new(events, UNBATCHED_READS, HOLD_MAX)
    }

    pub fn for_writes(events: Arc<Events<M>>) -> Arc<Self> {
        Self::new(events, UNBATCHED_WRITES, HOLD_MAX)
    }

    fn new(events: Arc<Events<M>>, unbatched_max: usize, hold_max: Duration) -> Arc<Self> {
        Arc::new(Self {
            events,
            unbatched_max,
            hold_max,
            state: Mutex::new(State {
                held: Vec::new(),
                callers: 0,
                flushed_at: None,
            }),
            answered: Notify::new(),
        })
    }

    /// Sends `request` now or with the next batch. If the node has stopped by then, the
    /// request is answered with `NotRunning`.
    pub fn submit(self: &Arc<Self>, request: Event<M>) -> Outstanding<M> {
        let mut state = self.state.locked();
        state.callers += 1;
        state.held.push(request);
        match state.flushed_at {
            None if state.callers <= self.unbatched_max => self.flush(state),
            None => {
                state.flushed_at = Some(Instant::now());
                // A runtime that is shutting down drops the flusher at once, which locks.
                drop(state);
                tokio::spawn(Flusher(Arc::clone(self)).run());
            }
            Some(_) if HELD_MAX <= state.held.len() => self.flush(state),
            // The flusher's thread is busy with a long task.
            Some(at) if 2 * self.hold_max < at.elapsed() => self.flush(state),
            Some(_) => {}
        }
        Outstanding(Arc::clone(self))
    }

    fn flush(&self, mut state: MutexGuard<'_, State<M>>) {
        self.events.push_all(std::mem::take(&mut state.held));
        state.flushed_at = state.flushed_at.map(|_| Instant::now());
        drop(state);
        self.events.flush();
    }
}

impl<M: StateMachine> State<M> {
    fn has_requests_in_flight(&self) -> bool {
        self.held.len() < self.callers
    }
}

impl<M: StateMachine> Flusher<M> {
    async fn run(self) {
        let batcher = &self.0;
        loop {
            let answered = async {
                while batcher.state.locked().has_requests_in_flight() {
                    batcher.answered.notified().await;
                }
            };
            let _ = timeout(batcher.hold_max, answered).await;
            // Lets the requests that are ready to run join the batch.
            let (begun, mut count) = (Instant::now(), None);
            for _ in 0..YIELDS_MAX {
                tokio::task::yield_now().await;
                let held = batcher.state.locked().held.len();
                if count.replace(held) == Some(held) || batcher.hold_max / 2 < begun.elapsed() {
                    break;
                }
            }
            let state = batcher.state.locked();
            // Otherwise two steady clients could hold each other back indefinitely.
            let is_calm = state.callers <= batcher.unbatched_max / 2;
            if is_calm || state.held.is_empty() {
                return;
            }
            batcher.flush(state);
        }
    }
}

impl<M: StateMachine> Drop for Flusher<M> {
    fn drop(&mut self) {
        let mut state = self.0.state.locked();
        state.flushed_at = None;
        self.0.flush(state);
    }
}

impl<M: StateMachine> Drop for Outstanding<M> {
    fn drop(&mut self) {
        let mut state = self.0.state.locked();
        state.callers -= 1;
        let is_due = state.flushed_at.is_some() && !state.has_requests_in_flight();
        drop(state);
        if is_due {
            self.0.answered.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;
    use crate::sync::oneshot;
    use crate::sync::queue::Receiver;
    use crate::tests::Journal;
    use crate::types::LogIndex;

    /// Lets the flusher do all that it can without a timeout.
    async fn settle() {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    }

    fn batcher(hold_max: Duration) -> (Arc<Batcher<Journal>>, Receiver<Event<Journal>>) {
        let (events, queue) = Events::new();
        (Batcher::new(events, 1, hold_max), queue)
    }

    fn numbered(number: u64) -> Event<Journal> {
        Event::AwaitApplied(LogIndex(number), oneshot::channel().0)
    }

    fn sent(queue: &Receiver<Event<Journal>>) -> Vec<u64> {
        let events = std::iter::from_fn(|| queue.try_recv().ok());
        let number = |event| match event {
            Event::AwaitApplied(index, _) => index.0,
            _ => unreachable!(),
        };
        events.map(number).collect()
    }

    #[tokio::test]
    async fn requests_wait_for_the_answer_to_the_previous_batch() {
        let (batcher, queue) = batcher(Duration::from_secs(600));
        let first = batcher.submit(numbered(1));
        assert_eq!(sent(&queue), [1]);
        let batch = [2, 3].map(|number| batcher.submit(numbered(number)));
        settle().await;
        assert_eq!(sent(&queue), [0; 0]);
        drop(first);
        settle().await;
        assert_eq!(sent(&queue), [2, 3]);
        drop(batch);
        settle().await;
        let _alone = batcher.submit(numbered(4));
        assert_eq!(sent(&queue), [4]);
    }

    #[tokio::test]
    async fn batching_ends_when_the_load_drops() {
        let (events, queue) = Events::new();
        let batcher = Batcher::new(events, 4, Duration::from_secs(600));
        let mut burst = Vec::from([1, 2, 3, 4, 5].map(|number| batcher.submit(numbered(number))));
        let _held = burst.pop();
        drop(burst);
        settle().await;
        let _next = batcher.submit(numbered(6));
        assert_eq!(sent(&queue), [1, 2, 3, 4, 5, 6]);
    }

    #[tokio::test]
    async fn full_batch_does_not_wait() {
        let (batcher, queue) = batcher(Duration::from_secs(600));
        let _callers = Vec::from_iter((0..600).map(|number| batcher.submit(numbered(number))));
        assert_eq!(sent(&queue).len(), 1 + HELD_MAX);
    }

    #[tokio::test]
    async fn slow_round_holds_requests_only_for_the_limit() {
        let (batcher, queue) = batcher(HOLD_MAX);
        let _callers = [1, 2].map(|number| batcher.submit(numbered(number)));
        settle().await;
        tokio::time::sleep(2 * HOLD_MAX).await;
        settle().await;
        assert_eq!(sent(&queue), [1, 2]);
    }

    #[test]
    fn requests_do_not_depend_on_the_runtime_of_the_flusher() {
        let (batcher, queue) = batcher(HOLD_MAX);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let stalled = builder.enable_time().build().unwrap();
        let submit = |number| {
            let _context = stalled.enter();
            batcher.submit(numbered(number))
        };
        let _callers = [1, 2].map(submit);
        std::thread::sleep(3 * HOLD_MAX);
        let _late = submit(3);
        assert_eq!(sent(&queue), [1, 2, 3]);
        let _last = submit(4);
        drop(stalled);
        assert_eq!(sent(&queue), [4]);
    }

    #[tokio::test]
    async fn held_write_is_reported_as_not_executed_when_the_node_stops() {
        let (batcher, queue) = batcher(HOLD_MAX);
        let command = crate::types::EntryPayload::Noop;
        let (write, outcome) = batcher.events.proposal(None, command).unwrap();
        let _callers = [numbered(1), Event::Propose(write)].map(|request| batcher.submit(request));
        queue.close();
        assert!(matches!(outcome.await, Ok(Err(Error::NotRunning))));
    }
}
