//! Memory for large requests, which wait for it. A request is charged for the bytes received,
//! not those declared, and a slow sender is rejected when another request waits.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use super::reply::{self, Reply};

const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Pool {
    bytes: Arc<Semaphore>,
    /// Lets one body exceed the pool. Otherwise partial bodies could fill it and
    /// wait for each other.
    overdraft: Arc<Semaphore>,
    contended: Notify,
}

/// Memory that returns to its pool on drop.
#[derive(Default)]
pub(super) struct Loan {
    bytes: Option<OwnedSemaphorePermit>,
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Pool {
    pub(super) fn new(bytes: usize) -> Self {
        Self {
            bytes: Arc::new(Semaphore::new(bytes)),
            overdraft: Arc::new(Semaphore::new(1)),
            contended: Notify::new(),
        }
    }

    /// Adds `bytes` to `loan`, evicting slow senders while it waits.
    pub(super) async fn lend(&self, loan: &mut Loan, bytes: usize) {
        if loan.overdraft.is_some() {
            return;
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let mut acquired = std::pin::pin!(async {
            tokio::select! {
                biased;
                Ok(more) = Arc::clone(&self.bytes).acquire_many_owned(bytes) => {
                    match &mut loan.bytes {
                        Some(held) => held.merge(more),
                        None => loan.bytes = Some(more),
                    }
                }
                turn = Arc::clone(&self.overdraft).acquire_owned() => loan.overdraft = turn.ok(),
            }
        });
        while timeout(EVICTION_INTERVAL, &mut acquired).await.is_err() {
            self.evict_slow_senders();
        }
    }

    pub(super) fn evict_slow_senders(&self) {
        self.contended.notify_waiters();
    }

    /// Completes when `grace` has passed and another request waits for memory.
    pub(super) async fn eviction(&self, grace: Duration) -> Box<Reply> {
        if !grace.is_zero() {
            sleep(grace).await;
        }
        self.contended.notified().await;
        let text = "request body arrived too slowly while other requests waited for memory; retry";
        Box::new(reply::errors(
            StatusCode::SERVICE_UNAVAILABLE,
            &[text.into()],
        ))
    }
}
