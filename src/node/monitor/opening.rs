//! The progress of opening a data directory.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::lock::Lock;

/// A phase of opening a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OpeningPhase {
    /// The node has read no data yet.
    #[default]
    Starting,
    /// The node reads and verifies its log.
    ReadingLog,
    /// The node loads its newest snapshot.
    LoadingSnapshot,
    /// The node applies the entries after that snapshot.
    ReplayingLog,
}

/// The progress of a phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpeningProgress {
    /// The current phase.
    pub phase: OpeningPhase,
    /// Entries processed.
    pub done: u64,
    /// Entries in all, or 0 if that is unknown.
    pub total: u64,
}

/// The opening thread writes it, and any thread may read it.
#[derive(Debug, Default)]
pub struct OpeningBoard {
    phase: Mutex<(OpeningPhase, u64)>,
    done: AtomicU64,
}

impl OpeningBoard {
    /// The current progress.
    #[must_use]
    pub fn newest(&self) -> OpeningProgress {
        let (phase, total) = *self.phase.locked();
        let done = self.done.load(Ordering::Relaxed);
        OpeningProgress { phase, done, total }
    }

    pub(crate) fn begin(&self, phase: OpeningPhase, total: u64) {
        let mut current = self.phase.locked();
        *current = (phase, total);
        self.done.store(0, Ordering::Relaxed);
    }

    pub(crate) fn count(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}
