//! Every node reads the fence once a second, to report storage that it cannot use and to notice
//! a new epoch without a request.

use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::backend::{Inner, KEYRING_KEY};
use super::fence::{FENCE_KEY, Fence};
use super::stamp;
use crate::physical::{PhysicalError, Problem};
use crate::types::Outcome;

const INTERVAL: Duration = Duration::from_secs(1);
/// A database failover or an election is normally over sooner.
const OUTAGE_AFTER: Duration = Duration::from_secs(10);
/// Only a write can show that the database accepts writes again.
const FAILURE_KEPT_FOR: Duration = Duration::from_secs(60);

const UNWRITABLE: &str = "the database refuses this node's writes: check its free space, the role's \
                          privileges and the table's primary key. The log has the reason";
const UNREADABLE: &str = "this node cannot read its storage: check the database and the connection \
                          to it. The log has the reason, and service resumes automatically";
const EMPTY: &str = "the storage is empty, but this node belongs to a cluster: restore a backup, or \
                     correct the storage stanza. To start over, empty every node's raft directory";
const NOT_SEIZED: &str = "the elected leader has not taken over the storage: check that the \
                          database accepts writes and that no OpenBao server uses it. The leader's \
                          log has the reason";
const SUPERSEDED: &str = "a newer, unknown leader has written to the storage: stop any \
                          other server that uses it and restart this one. If raft directories were \
                          restored from older images, empty them and force a bootstrap";

/// The result of the last look at the storage.
#[derive(Default)]
pub(super) struct Monitor {
    problem: Mutex<Option<Problem>>,
    /// The first and the last of the writes that have failed in a row.
    failing: Mutex<Option<(Instant, Instant)>>,
}

impl Monitor {
    pub(super) fn problem(&self) -> Option<Problem> {
        lock(&self.problem).clone().or_else(|| {
            let (first, last) = (*lock(&self.failing))?;
            let is_failing = OUTAGE_AFTER <= last - first && last.elapsed() < FAILURE_KEPT_FOR;
            is_failing.then(|| Problem::warning(UNWRITABLE))
        })
    }

    pub(super) fn note_write(&self, outcome: &Result<Outcome, PhysicalError>) {
        let (mut failing, now) = (lock(&self.failing), Instant::now());
        match outcome {
            Ok(Outcome::Applied) => *failing = None,
            Ok(_) | Err(PhysicalError::NotLeader | PhysicalError::Busy) => {}
            Err(_) => {
                let recent = failing.filter(|(_, last)| last.elapsed() < FAILURE_KEPT_FOR);
                *failing = Some((recent.map_or(now, |(first, _)| first), now));
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs until the backend is dropped.
pub(super) async fn watch(backend: Weak<Inner>) {
    let now = Instant::now();
    let mut last = Last {
        reached: now,
        led: now,
        seized: now,
    };
    while let Some(inner) = backend.upgrade() {
        let problem = look(&inner, &mut last).await;
        *lock(&inner.monitor.problem) = problem;
        drop(inner);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// When the storage last responded, had an elected leader, and needed no seize.
struct Last {
    reached: Instant,
    led: Instant,
    seized: Instant,
}

async fn look(inner: &Inner, last: &mut Last) -> Option<Problem> {
    // Read first: a bootstrap writes the fence before the node has a cluster.
    let (own, term) = (inner.claimant(), inner.elected_term());
    let known_epoch = inner.remembered.epoch();
    let mut values = match inner.storage.values(&[FENCE_KEY, KEYRING_KEY]).await {
        Ok(values) => values,
        Err(error) => {
            last.seized = Instant::now();
            // The error can name users and addresses, and warnings need no token.
            if inner
                .monitor
                .problem()
                .is_none_or(|known| known.text != UNREADABLE)
            {
                tracing::warn!(%error, "failed to read the storage");
            }
            return Some(Problem {
                text: UNREADABLE.to_owned(),
                is_outage: OUTAGE_AFTER <= last.reached.elapsed(),
            });
        }
    };
    last.reached = Instant::now();
    let has_keyring = values.pop().flatten().is_some();
    let stored = values.pop().flatten();
    let epoch = stored.as_deref().map_or(0, Fence::epoch);
    inner.remembered.note_epoch(known_epoch, epoch);
    let fence = match stored.as_deref().map(Fence::parse).transpose() {
        Ok(None) if !has_keyring && !own.cluster.is_empty() => return Some(Problem::outage(EMPTY)),
        Ok(fence) => fence,
        Err(error) => return Some(Problem::outage(error.to_string())),
    };
    if !own.cluster.is_empty()
        && let Err(PhysicalError::Refused { reason }) =
            Fence::claimed(fence.as_ref(), &own, stamp())
    {
        return Some(Problem::outage(reason));
    }
    let stored_term = fence.map_or(0, |fence| fence.term);
    // Leaders that fail to seize take turns, so a short gap between two does not count.
    if term == Some(stored_term) || OUTAGE_AFTER / 2 <= last.led.elapsed() {
        last.seized = last.reached;
    }
    let term = term?;
    last.led = last.reached;
    let text = match term < stored_term {
        true => SUPERSEDED,
        false => NOT_SEIZED,
    };
    (OUTAGE_AFTER <= last.seized.elapsed()).then(|| Problem::outage(text))
}
