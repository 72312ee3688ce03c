//! Runs the owners' background work, and reports a task that dies.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::barrier::random_bytes;
use crate::physical::{BoxFuture, Problem};
use crate::vault::storage::Storage;
use crate::vault::{Result, lock};

/// The interval of a task that has no reason for another.
pub(crate) const TICK: Duration = Duration::from_millis(500);
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The condition under which a task runs.
#[derive(Clone, Copy)]
pub(crate) enum When {
    Always,
    Unsealed,
    Active,
    /// Active, and not a DR secondary.
    ServingClients,
}

/// What starts a task's next step.
pub(crate) enum Wake {
    Every(Duration),
    /// A change of leadership, or the end of a [`TICK`].
    OnLeadership,
    /// A notification, or the end of the interval.
    OnSignal(Arc<Notify>, Duration),
}

/// The tasks of one vault, which end when it is dropped.
pub(crate) struct Tasks {
    storage: Arc<Storage>,
    handles: Mutex<Vec<(&'static str, AbortOnDropHandle<()>)>>,
}

type Step<'a> = BoxFuture<'a, Result<()>>;

impl Tasks {
    pub(crate) fn new(storage: Arc<Storage>) -> Self {
        let handles = Mutex::default();
        Self { storage, handles }
    }

    /// Runs `step` now and after each `wake`, while `when` holds. The task's own state `S` is
    /// reset whenever it does not. A failed step is logged, and the next one tries again.
    pub(crate) fn spawn<O, S>(
        &self,
        (name, when, wake): (&'static str, When, Wake),
        owner: &Arc<O>,
        step: impl for<'a> Fn(&'a O, &'a mut S) -> Step<'a> + Send + 'static,
    ) where
        O: Send + Sync + 'static,
        S: Default + Send + 'static,
    {
        let mut leadership = self.storage.backend().leadership();
        let (storage, owner) = (Arc::downgrade(&self.storage), Arc::downgrade(owner));
        let handle = tokio::spawn(async move {
            let mut state = S::default();
            while let Some((storage, owner)) = storage.upgrade().zip(owner.upgrade()) {
                if !when.holds(&storage) {
                    state = S::default();
                } else if let Err(error) = step(&owner, &mut state).await {
                    tracing::debug!(task = name, %error, "background task failed; will retry");
                }
                drop((storage, owner));
                match &wake {
                    Wake::Every(interval) => tokio::time::sleep(*interval).await,
                    Wake::OnSignal(signal, interval) => {
                        let _ = tokio::time::timeout(*interval, signal.notified()).await;
                    }
                    Wake::OnLeadership => tokio::select! {
                        Ok(()) = leadership.changed() => {}
                        () = tokio::time::sleep(TICK) => {}
                    },
                }
            }
        });
        lock(&self.handles).push((name, AbortOnDropHandle::new(handle)));
    }

    #[cfg(test)]
    pub(crate) fn stop(&self) {
        lock(&self.handles).clear();
    }

    /// One warning for each task that has panicked.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let handles = lock(&self.handles);
        let dead = handles.iter().filter(|(_, handle)| handle.is_finished());
        let text = |name| format!("the background task \"{name}\" has failed: restart this node");
        dead.map(|(name, _)| Problem::warning(text(name))).collect()
    }
}

impl When {
    fn holds(self, storage: &Storage) -> bool {
        match self {
            Self::Always => true,
            Self::Unsealed => !storage.is_sealed(),
            Self::Active => storage.is_active(),
            Self::ServingClients => storage.serves_clients(),
        }
    }
}

/// Exponential backoff with jitter, so that nodes that start together do not retry together.
#[derive(Default)]
pub(crate) struct Backoff {
    wait: Duration,
    not_before: Option<Instant>,
}

impl Backoff {
    pub(crate) fn next(&mut self) -> Duration {
        self.wait = (self.wait * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        // From 75 % to 125 %.
        self.wait * (768 + u32::from(random_bytes::<1>()[0]) * 2) / 1024
    }

    /// Begins the next wait, for a task that checks [`Self::is_waiting`].
    pub(crate) fn begin_wait(&mut self) {
        self.not_before = Some(Instant::now() + self.next());
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.not_before.is_some_and(|time| Instant::now() < time)
    }
}
