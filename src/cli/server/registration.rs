//! Publishes the server's state as labels on its Kubernetes pod.
//!
//! A background task polls the vault's health, so neither Raft nor a request waits for
//! the Kubernetes API. Every patch carries all labels, so a failed one needs no replay.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Pod;
use crate::discovery::label_pod;
use crate::vault::{COMPATIBLE_VERSION, Vault};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Restores labels that something else changed, such as a timed-out patch applied late.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that maintains the labels.
pub(super) struct Registration {
    vault: Arc<OnceLock<Arc<Vault>>>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Registration {
    /// Reports a sealed server until [`Self::follow`] is called. Starting before storage
    /// is open clears the active label that a crashed process left behind.
    pub(super) fn start(pod: Pod, initialized: bool) -> Self {
        let (vault, stop) = (Arc::default(), CancellationToken::new());
        let state = State::sealed(initialized);
        let task = tokio::spawn(maintain(pod, state, Arc::clone(&vault), stop.clone()));
        Self { vault, stop, task }
    }

    /// Reports the state of `vault` from now on.
    pub(super) fn follow(&self, vault: &Arc<Vault>) {
        self.vault.get_or_init(|| Arc::clone(vault));
    }

    /// Tries once to label the pod as sealed and inactive.
    pub(super) async fn stop(self) {
        self.stop.cancel();
        if timeout(REQUEST_TIMEOUT, self.task).await.is_err() {
            tracing::warn!("timed out clearing the pod's active label");
        }
    }
}

async fn maintain(
    pod: Pod,
    mut state: State,
    vault: Arc<OnceLock<Arc<Vault>>>,
    stop: CancellationToken,
) {
    let mut backoff = POLL_INTERVAL;
    let mut last_error = None;
    // A patch in flight is not cancelled: it could otherwise overtake the final one.
    while !stop.is_cancelled() {
        let delay = match state.publish(&pod).await {
            Ok(()) => {
                if last_error.take().is_some() {
                    tracing::info!(pod = pod.name, "pod labels are up to date again");
                }
                backoff = POLL_INTERVAL;
                REFRESH_INTERVAL
            }
            Err(error) => {
                let error = error.to_string();
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!(pod = pod.name, error, "failed to label pod; will retry");
                }
                last_error = Some(error);
                backoff = RETRY_INTERVAL_MAX.min(backoff * 2);
                backoff
            }
        };
        let changed = stop.run_until_cancelled(state.next(&vault, delay));
        state = changed.await.unwrap_or(state);
    }
    if let Err(error) = State::sealed(state.initialized).publish(&pod).await {
        tracing::warn!(pod = pod.name, %error, "failed to clear the pod's active label");
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct State {
    initialized: bool,
    sealed: bool,
    active: bool,
}

impl State {
    fn sealed(initialized: bool) -> Self {
        Self {
            initialized,
            sealed: true,
            active: false,
        }
    }

    /// Returns the current state once it differs from this one, or after `delay`.
    async fn next(self, vault: &OnceLock<Arc<Vault>>, delay: Duration) -> Self {
        let deadline = Instant::now() + delay;
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let Some(vault) = vault.get() else { continue };
            // Only a sealed vault reads storage here, which may be an unreachable database.
            let current = match timeout(POLL_INTERVAL, vault.health()).await {
                Ok(health) => Self {
                    initialized: health.initialized,
                    sealed: health.sealed,
                    active: !health.standby,
                },
                Err(_) => Self::sealed(self.initialized),
            };
            if current != self {
                return current;
            }
        }
        self
    }

    async fn publish(self, pod: &Pod) -> anyhow::Result<()> {
        let mut labels = BTreeMap::new();
        // The OpenBao and Vault charts each select on their own prefix.
        for prefix in ["openbao", "vault"] {
            let values = [
                ("active", self.active.to_string()),
                ("initialized", self.initialized.to_string()),
                ("perf-standby", false.to_string()),
                ("sealed", self.sealed.to_string()),
                ("version", COMPATIBLE_VERSION.to_owned()),
            ];
            labels.extend(values.map(|(name, value)| (format!("{prefix}-{name}"), value)));
        }
        let patch = label_pod(pod.namespace.as_deref(), &pod.name, &labels);
        let patched = timeout(REQUEST_TIMEOUT, patch).await;
        Ok(patched.context("the Kubernetes API: request timed out")??)
    }
}
