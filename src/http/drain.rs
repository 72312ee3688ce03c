//! Lets the requests that standbys have forwarded finish before the server stops.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// How long a stop may hold back new requests. It is less than a standby holds them.
const GATE_TIME_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Drain {
    /// `None` once the server takes no more.
    requests: Mutex<Option<TaskTracker>>,
    pub(super) connections: TaskTracker,
}

impl Default for Drain {
    fn default() -> Self {
        Self {
            requests: Mutex::new(Some(TaskTracker::new())),
            connections: TaskTracker::new(),
        }
    }
}

impl Drain {
    /// The request counts until the token is dropped. `None` if the standby must try another node.
    pub(super) fn admit(&self) -> Option<TaskTrackerToken> {
        self.requests().as_ref().map(TaskTracker::token)
    }

    /// Waits for the requests that have begun. It admits others meanwhile, because this node still
    /// leads, and a long request must not stop every standby's writes.
    pub(crate) async fn await_present(&self, limit: Duration) {
        let present = self.requests().replace(TaskTracker::new());
        await_empty(present, limit).await;
    }

    /// Admits no more requests, and waits briefly for the last ones.
    pub(crate) async fn close(&self) {
        let last = self.requests().take();
        await_empty(last, GATE_TIME_MAX).await;
    }

    /// Waits until the responses have left. Call it when the cluster port has closed.
    pub(crate) async fn flush(&self) {
        await_empty(Some(self.connections.clone()), GATE_TIME_MAX).await;
    }

    fn requests(&self) -> MutexGuard<'_, Option<TaskTracker>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn await_empty(tracker: Option<TaskTracker>, limit: Duration) {
    if let Some(tracker) = tracker {
        tracker.close();
        if timeout(limit, tracker.wait()).await.is_err() {
            tracing::warn!(
                count = tracker.len(),
                "stopping before all forwarded requests have ended"
            );
        }
    }
}
