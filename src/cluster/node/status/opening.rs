//! How far opening a data directory is, for who waits for it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::physical::feed::Feed;

/// What takes its time when a node is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OpeningPhase {
    /// Nothing of the data is read yet: the directory, or another storage.
    #[default]
    Starting,
    /// The log is read and checked.
    ReadingLog,
    /// The newest snapshot is loaded into memory.
    LoadingSnapshot,
    /// What the log has beyond it is applied.
    ReplayingLog,
}

/// How far a phase is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpeningProgress {
    /// What goes on.
    pub phase: OpeningPhase,
    /// Entries it has gone through.
    pub done: u64,
    /// Entries there are; 0 when nobody counted them.
    pub total: u64,
}

/// Written by the thread that opens, read by anybody.
#[derive(Debug, Default)]
pub struct OpeningBoard {
    phase: Mutex<(OpeningPhase, u64)>,
    done: AtomicU64,
    /// Receives the replayed commands, so that the feed's readers can continue after a restart.
    pub(crate) feed: Arc<Feed>,
}

impl OpeningBoard {
    /// The newest.
    #[must_use]
    pub fn newest(&self) -> OpeningProgress {
        let (phase, total) = *self.phase.lock().unwrap_or_else(PoisonError::into_inner);
        OpeningProgress {
            phase,
            done: self.done.load(Ordering::Relaxed),
            total,
        }
    }

    pub(crate) fn begin(&self, phase: OpeningPhase, total: u64) {
        let mut present = self.phase.lock().unwrap_or_else(PoisonError::into_inner);
        *present = (phase, total);
        self.done.store(0, Ordering::Relaxed);
    }

    /// One entry more.
    pub(crate) fn count(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}
