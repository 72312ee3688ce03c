//! Work that takes several transactions, or reaches outside the server.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{BoxFuture, Storage, VaultError};

/// The steps that follow one. They run in any order.
pub type NextSteps = BoxFuture<Result<Vec<Step>, VaultError>>;

/// Part of a backend's work on the active node. A failure ends only the steps that follow it.
pub enum Step {
    /// Runs on a fresh view. The next steps run only if its writes are committed, so it can
    /// record the intent of a [`Step::Outside`].
    Transaction(Box<dyn FnOnce(Arc<dyn Storage>, SystemTime) -> NextSteps + Send>),
    /// Runs without a view, beside other steps. It may wait for another server, and must time out.
    Outside(NextSteps),
    /// The server logs it, and returns it to a client that revokes a lease.
    Warning(String),
}

impl Step {
    /// `step` gets the mount's storage and the current time.
    pub fn transaction<F>(
        step: impl FnOnce(Arc<dyn Storage>, SystemTime) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Vec<Self>, VaultError>> + Send + 'static,
    {
        Self::Transaction(Box::new(|storage, now| Box::pin(step(storage, now))))
    }

    /// Boxes `work`.
    pub fn outside(
        work: impl Future<Output = Result<Vec<Self>, VaultError>> + Send + 'static,
    ) -> Self {
        Self::Outside(Box::pin(work))
    }
}

impl std::fmt::Debug for Step {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Step")
    }
}

/// Work that the active node repeats for each mount. A DR secondary does none.
pub struct Periodic {
    /// The pause between rounds. A new leader starts one at once.
    pub interval: Duration,
    /// The first step of a round.
    pub start: fn() -> Step,
}
