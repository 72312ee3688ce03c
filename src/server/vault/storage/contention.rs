//! Queues requests that read and write the same key.
//!
//! Writes are optimistic, so uncontended ones take no lock. The first conflict on a key
//! opens a FIFO queue for it. While the queue exists, every other read-modify-write of
//! that key joins it instead of proposing, so the request at its head cannot lose to them.
//! A request holds at most one turn, which rules out deadlock. Correctness rests on the
//! transaction's preconditions alone.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::{Mutex as Queue, OwnedMutexGuard};

use super::{Batch, Committed, Storage};
use crate::physical::PhysicalError;
use crate::vault::{Response, Result, lock};

/// A queued writer needs two attempts; this bounds what unrelated changes can cause.
pub(crate) const ATTEMPTS_MAX: usize = 100;

/// The open queues by storage key. A queue closes when its last request leaves.
#[derive(Default)]
pub(super) struct WriteQueues(Mutex<BTreeMap<String, Weak<Queue<()>>>>);

/// A request's place in a queue, through all of its attempts.
#[derive(Default)]
pub(crate) struct Turn(Mutex<Place>);

#[derive(Default)]
enum Place {
    #[default]
    None,
    Wanted(Arc<Queue<()>>),
    Held(OwnedMutexGuard<()>),
}

impl Turn {
    /// Waits if the last attempt met contention. Called while no view is held.
    pub(crate) async fn wait(&self) {
        if let Place::Wanted(queue) = self.replace(Place::None) {
            self.replace(Place::Held(queue.lock_owned().await));
        }
    }

    /// Called before a long wait, and when the request ends.
    pub(crate) fn leave(&self) {
        self.replace(Place::None);
    }

    fn replace(&self, next: Place) -> Place {
        std::mem::replace(&mut lock(&self.0), next)
    }
}

impl WriteQueues {
    fn find(&self, keys: &[String]) -> Option<Arc<Queue<()>>> {
        keys.iter()
            .find_map(|key| lock(&self.0).get(key)?.upgrade())
    }

    fn open(&self, key: String) -> Arc<Queue<()>> {
        let mut queues = lock(&self.0);
        queues.retain(|_, queue| 0 < queue.strong_count());
        let queue = queues.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }
}

impl Storage {
    /// Commits a handler's batch. On `Conflict` the handler must ask for a retry.
    pub(crate) async fn commit_queued(&self, batch: Batch<'_>) -> Result<Committed, PhysicalError> {
        let Some(turn) = batch.turn else {
            return self.commit(batch).await;
        };
        let keys = batch.read_and_written();
        let _held = match (turn.replace(Place::None), self.write_queues.find(&keys)) {
            (Place::Held(held), _) => Some(held),
            (_, None) => None,
            (_, Some(queue)) => {
                turn.replace(Place::Wanted(queue));
                return Ok(Committed::Conflict);
            }
        };
        let Some(changed) = self.commit_or_conflict(batch).await? else {
            return Ok(Committed::Applied);
        };
        if keys.contains(&changed) {
            turn.replace(Place::Wanted(self.write_queues.open(changed)));
        }
        Ok(Committed::Conflict)
    }

    /// Commits a handler's batch and returns `response`, or `None` to ask for a retry.
    pub(crate) async fn finish(
        &self,
        batch: Batch<'_>,
        response: Response,
    ) -> Result<Option<Response>> {
        Ok((self.commit_queued(batch).await? == Committed::Applied).then_some(response))
    }
}
