//! Finds out whether this node is sick: alive, but slow or stuck in one of its parts, or with a
//! state that cannot be trusted. `docs/internals/health.md` has the rules and their reasons.

pub mod check;
mod delay;
pub mod report;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use arc_swap::ArcSwap;
use check::Condition;
use report::Reports;

/// What the threads tell the check, and what the check tells everybody else.
#[derive(Default)]
pub struct Health {
    pub snapshotter: Activity,
    /// Counts the records of the snapshots that the apply thread loads.
    pub loaded_records: AtomicU64,
    /// How often this node has given up leadership because it was sick.
    pub handovers: AtomicU64,
    condition: ArcSwap<Condition>,
    reports: ArcSwap<Reports>,
    defers_reads: AtomicBool,
}

impl Health {
    pub fn condition(&self) -> Condition {
        **self.condition.load()
    }

    pub fn reports(&self) -> Arc<Reports> {
        self.reports.load_full()
    }

    /// As [`Condition::defers_reads`], and cheap enough for every request.
    pub fn defers_reads(&self) -> bool {
        self.defers_reads.load(Relaxed)
    }

    pub fn publish(&self, condition: Condition) {
        self.defers_reads.store(condition.defers_reads, Relaxed);
        self.condition.store(Arc::new(condition));
    }

    pub fn publish_reports(&self, reports: Reports) {
        self.reports.store(Arc::new(reports));
    }
}

/// Shows whether a thread makes progress. Only that thread writes it.
#[derive(Default)]
pub struct Activity {
    steps: AtomicU64,
    is_busy: AtomicBool,
}

impl Activity {
    /// Runs `work`, which calls [`Self::step`] while it gets on.
    pub fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        self.step();
        self.is_busy.store(true, Relaxed);
        let result = work();
        self.is_busy.store(false, Relaxed);
        result
    }

    pub fn step(&self) {
        self.steps.store(self.steps.load(Relaxed) + 1, Relaxed);
    }

    /// A number that grows with each step; `None` while the thread is idle.
    pub fn progress(&self) -> Option<u64> {
        self.is_busy.load(Relaxed).then(|| self.steps.load(Relaxed))
    }
}
