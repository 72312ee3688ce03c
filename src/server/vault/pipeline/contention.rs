//! Queues requests that read and write the same key.
//!
//! Writes are optimistic, so uncontended ones take no lock. The first conflict on a key
//! opens a FIFO queue for it. While the queue exists, every other read-modify-write of
//! that key joins it instead of proposing, so the request at its head cannot lose to them.
//! A request holds at most one turn, which rules out deadlock. Correctness rests on the
//! transaction's preconditions alone.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::{Mutex as Queue, OwnedMutexGuard};

use crate::physical::PhysicalError;
use crate::vault::storage::{Batch, Committed};
use crate::vault::{Response, Vault, VaultError, lock};

/// The open queues by storage key. A queue closes when its last request leaves.
#[derive(Default)]
pub(in crate::vault) struct WriteQueues(Mutex<BTreeMap<String, Weak<Queue<()>>>>);

#[derive(Default)]
enum Turn {
    #[default]
    None,
    Wanted(Arc<Queue<()>>),
    Held(OwnedMutexGuard<()>),
}

tokio::task_local! {
    static TURN: Cell<Turn>;
}

/// Runs all attempts of one request. Its turn ends with it at the latest.
pub(super) fn scope<F: Future>(request: F) -> impl Future<Output = F::Output> {
    TURN.scope(Cell::default(), request)
}

/// Gives up the request's turn before a long wait.
pub(super) fn leave_queue() {
    replace_turn(Turn::None);
}

fn replace_turn(next: Turn) -> Turn {
    TURN.try_with(|turn| turn.replace(next)).unwrap_or_default()
}

impl WriteQueues {
    /// Waits if the last attempt met contention. Called while no view is held.
    pub(super) async fn wait_for_turn(&self) {
        if let Turn::Wanted(queue) = replace_turn(Turn::None) {
            replace_turn(Turn::Held(queue.lock_owned().await));
        }
    }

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

impl Vault {
    /// Commits a handler's batch. On `Conflict` the handler must ask for a retry.
    pub(in crate::vault) async fn commit_queued(
        &self,
        batch: Batch<'_>,
    ) -> Result<Committed, PhysicalError> {
        let keys = batch.read_and_written();
        let _turn = match (replace_turn(Turn::None), self.write_queues.find(&keys)) {
            (Turn::Held(turn), _) => Some(turn),
            (_, None) => None,
            (_, Some(queue)) => {
                replace_turn(Turn::Wanted(queue));
                return Ok(Committed::Conflict);
            }
        };
        let Some(changed) = self.commit_or_conflict(batch).await? else {
            return Ok(Committed::Applied);
        };
        if keys.contains(&changed) {
            replace_turn(Turn::Wanted(self.write_queues.open(changed)));
        }
        Ok(Committed::Conflict)
    }

    /// Commits a handler's batch and returns `response`, or `None` to ask for a retry.
    pub(in crate::vault) async fn finish(
        &self,
        batch: Batch<'_>,
        response: Response,
    ) -> Result<Option<Response>, VaultError> {
        Ok((self.commit_queued(batch).await? == Committed::Applied).then_some(response))
    }
}
