//! Collects the history on one clock, and limits the rate at which it grows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use jepsen::store::{Incident, Micros, Op, Recording};

/// After an outage, clients may catch up on this much unused time.
const BURST: Micros = 10_000_000;

/// Shared by all tasks of a run, and by all of its clusters.
pub struct Recorder {
    origin: Instant,
    last_time: AtomicU64,
    recording: Mutex<Recording>,
    /// The open operations, by process number.
    busy: Mutex<BTreeMap<u64, Op>>,
    /// Time that one operation takes from the rate limit.
    cost: Micros,
    /// When the operations begun so far are within the rate limit.
    paid_at: AtomicU64,
}

impl Recorder {
    /// Starts the clock.
    pub fn new(rate: usize) -> Self {
        Self {
            origin: Instant::now(),
            last_time: AtomicU64::new(0),
            recording: Mutex::default(),
            busy: Mutex::default(),
            cost: 1_000_000 / rate.max(1) as u64,
            paid_at: AtomicU64::new(0),
        }
    }

    /// A timestamp greater than all earlier ones, so that events never tie.
    pub fn now(&self) -> Micros {
        self.last_time
            .fetch_max(self.origin.elapsed().as_micros() as u64, SeqCst);
        self.last_time.fetch_add(1, SeqCst)
    }

    /// What has been recorded so far, in order of completion.
    pub fn recording(&self) -> MutexGuard<'_, Recording> {
        lock(&self.recording)
    }

    /// Assigns an operation its process and start time.
    pub fn open(&self, op: &mut Op) {
        let mut busy = lock(&self.busy);
        op.process = (0..)
            .zip(busy.keys())
            .take_while(|(free, taken)| free == *taken)
            .count() as u64;
        op.start = self.now();
        busy.insert(op.process, op.clone());
        self.paid_at
            .fetch_max(op.start.saturating_sub(BURST), SeqCst);
        self.paid_at.fetch_add(self.cost, SeqCst);
    }

    /// Notes the argument of an open operation.
    pub fn amend(&self, op: &Op) {
        if let Some(open) = lock(&self.busy).get_mut(&op.process) {
            open.value = op.value.clone();
        }
    }

    /// Adds a completed operation to the history.
    pub fn close(&self, op: Op) {
        let mut busy = lock(&self.busy);
        busy.remove(&op.process);
        self.recording().history.push(op);
    }

    /// The recording as it would be if the run were interrupted now.
    pub fn so_far(&self) -> Recording {
        let busy = lock(&self.busy);
        let (mut recording, end) = (self.recording().clone(), self.now());
        let open = busy.values().map(|op| Op { end, ..op.clone() });
        recording.history.extend(open);
        drop(busy);
        recording.sort();
        recording
    }

    /// Records misbehavior that no client operation shows.
    pub fn incident(&self, node: &str, message: String) {
        let (time, node) = (self.now(), node.to_owned());
        self.recording().incidents.push(Incident {
            time,
            node,
            message,
        });
    }

    /// Waits until the rate limit allows more operations.
    pub async fn pace(&self) {
        match self.paid_at.load(SeqCst).checked_sub(self.now()) {
            Some(debt) => tokio::time::sleep(Duration::from_micros(debt)).await,
            None => tokio::task::yield_now().await,
        }
    }
}

/// Locks even after a panic elsewhere, because cleanup must still run.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
