//! The latch that stops a node for good: its disk has failed (D-004), or peers refuse its identity.

use std::sync::Arc;

use crate::error::Error;
use crate::sync::OnceLock;

/// Called once with the reason, on any thread, even that of a request. It must not block.
pub type FailureHook = Arc<dyn Fn(&str) + Send + Sync>;

/// Keeps the first failure.
pub struct Failure {
    /// The reason, and whether it is a refusal.
    first: OnceLock<(String, bool)>,
    on_failure: FailureHook,
    on_refusal: FailureHook,
}

impl Failure {
    pub fn new(on_failure: FailureHook, on_refusal: FailureHook) -> Self {
        Self {
            first: OnceLock::new(),
            on_failure,
            on_refusal,
        }
    }

    /// Latches a failure of the disk or the state machine, and returns it as an error.
    pub fn report(&self, reason: &str) -> Error {
        if self.first.set((reason.to_owned(), false)).is_ok() {
            tracing::error!(reason, "stopping the node after a failure");
            (self.on_failure)(reason);
        }
        Error::Failed(reason.to_owned())
    }

    /// Latches that this process must not act as its member.
    pub fn refuse(&self, reason: &str) {
        if self.first.set((reason.to_owned(), true)).is_ok() {
            tracing::error!(reason, "refused by a peer; stopping the node");
            (self.on_refusal)(reason);
        }
    }

    pub fn reason(&self) -> Option<String> {
        self.first.get().map(|(reason, _)| reason.clone())
    }

    pub fn is_refusal(&self) -> bool {
        self.first.get().is_some_and(|(_, is_refusal)| *is_refusal)
    }

    pub fn error(&self) -> Option<Error> {
        self.reason().map(Error::Failed)
    }

    /// The error for a request that a stopped node did not handle.
    pub fn or_stopped(&self) -> Error {
        self.error().unwrap_or(Error::NotRunning)
    }
}
