//! From elected to active: a leader takes the fence before anybody is told
//! that it leads, and is active only for as long as it holds it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::backend::{Inner, KEYRING_KEY};
use super::fence::{Claimant, FENCE_KEY, Fence};
use super::writer::Writer;
use super::{SharedStorage, stamp};
use crate::physical::{Leadership, PhysicalError};

/// Before the fence is tried for again.
const PAUSE: Duration = Duration::from_millis(250);
/// How often a leader looks whether it still reaches the storage.
const PROBE: Duration = Duration::from_secs(2);
/// A leader that cannot reach the storage for so long lets another one try.
const PATIENCE: Duration = Duration::from_secs(10);

/// Follows `elected` (what raft says) until the backend is gone.
pub(super) async fn follow(backend: Weak<Inner>, mut elected: watch::Receiver<Leadership>) {
    let mut out_of_reach: Option<Instant> = None;
    let mut said = String::new();
    loop {
        let seen = elected.borrow_and_update().clone();
        let Some(inner) = backend.upgrade() else {
            return;
        };
        if !seen.is_leader {
            out_of_reach = None;
            inner.publish(None, seen);
            drop(inner);
            if elected.changed().await.is_err() {
                return;
            }
            continue;
        }
        let error = match inner.claim(seen.term).await {
            Ok((writer, lost)) => {
                out_of_reach = None;
                tracing::info!(term = seen.term, "this node is now the storage writer");
                inner.publish(Some(writer), seen.clone());
                let storage = Arc::clone(&inner.storage);
                drop(inner);
                said.clear();
                match until_over(&seen, &mut elected, lost, (&backend, &*storage)).await {
                    // The next claim is the answer.
                    Over::Elsewhere | Over::Questioned => {}
                    Over::Lost => {
                        let Some(inner) = backend.upgrade() else {
                            return;
                        };
                        inner.publish(None, unfit(&seen));
                        drop(inner);
                        // Raft will know soon; until then another try is in vain.
                        tokio::time::sleep(PAUSE).await;
                    }
                    Over::Gone => return,
                }
                continue;
            }
            Err(error) => error,
        };
        inner.publish(None, unfit(&seen));
        if said != error.to_string() {
            said = error.to_string();
            tracing::warn!(%error, "elected leader, but failed to take over the storage; will retry");
        }
        let since = *out_of_reach.get_or_insert_with(Instant::now);
        if PATIENCE < since.elapsed() {
            out_of_reach = None;
            inner.let_another_try().await;
        }
        drop(inner);
        let pause = match error {
            // Only an operator can change that.
            PhysicalError::Refused { .. } => PATIENCE,
            _ => PAUSE,
        };
        let changed = tokio::time::timeout(pause, elected.changed());
        if let Ok(Err(_)) = changed.await {
            return;
        }
    }
}

/// Elected, but of no use.
fn unfit(seen: &Leadership) -> Leadership {
    Leadership {
        is_leader: false,
        leader: None,
        ..seen.clone()
    }
}

/// How a leadership ended.
enum Over {
    /// Raft says so.
    Elsewhere,
    /// Somebody asks who writes here.
    Questioned,
    /// Another holder of the fence was met.
    Lost,
    /// The backend is gone.
    Gone,
}

async fn until_over(
    seen: &Leadership,
    elected: &mut watch::Receiver<Leadership>,
    mut lost: oneshot::Receiver<()>,
    (backend, storage): (&Weak<Inner>, &dyn SharedStorage),
) -> Over {
    let probe = probe(storage);
    tokio::pin!(probe);
    loop {
        tokio::select! {
            changed = elected.changed() => {
                if changed.is_err() {
                    return Over::Gone;
                }
                let now = elected.borrow_and_update();
                if !now.is_leader || now.term != seen.term {
                    return Over::Elsewhere;
                }
            }
            _ = &mut lost => return Over::Lost,
            found = &mut probe => {
                if found == Found::Question {
                    return Over::Questioned;
                }
                let Some(inner) = backend.upgrade() else {
                    return Over::Gone;
                };
                // Where nobody else can lead either, this node goes on.
                inner.let_another_try().await;
                probe.set(self::probe(storage));
            }
        }
    }
}

/// What a leader finds that looks after its storage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    /// It has been out of reach for too long.
    CutOff,
    /// A [`Fence::questioned`].
    Question,
}

async fn probe(storage: &dyn SharedStorage) -> Found {
    // A try may take a while to fail: what counts is when the last one did not.
    let mut reached = Instant::now();
    loop {
        tokio::time::sleep(PROBE).await;
        match storage.values(&[FENCE_KEY]).await {
            Ok(values) => {
                reached = Instant::now();
                let fence = values.first().and_then(Option::as_deref);
                let fence = fence.and_then(|stored| Fence::parse(stored).ok());
                if fence.is_some_and(|fence| fence.is_question()) {
                    return Found::Question;
                }
            }
            Err(_) if PATIENCE < reached.elapsed() => return Found::CutOff,
            Err(_) => {}
        }
    }
}

impl Inner {
    /// Makes this node the storage's writer, as the leader of `term`.
    async fn claim(&self, term: u64) -> Result<(Writer, oneshot::Receiver<()>), PhysicalError> {
        let claimant = Claimant {
            term,
            ..self.claimant()
        };
        let succession = |present: Option<&[u8]>| -> Result<Vec<u8>, PhysicalError> {
            let present = present.map(Fence::parse).transpose()?;
            Ok(Fence::claimed(present.as_ref(), &claimant, stamp())?.to_bytes())
        };
        // A restore may be refilling the table, and would fail on a fence that it finds there.
        let present = self.storage.values(&[FENCE_KEY, KEYRING_KEY]).await?;
        if !claimant.cluster.is_empty() && present.iter().all(Option::is_none) {
            let reason = "the storage is empty".to_owned();
            return Err(PhysicalError::Unavailable { reason });
        }
        let fence = self.storage.seize(&succession).await?;
        let remembered = &self.remembered;
        remembered.note_epoch(remembered.epoch(), Fence::epoch(&fence));
        let fence = Fence::parse(&fence)?;
        assert_eq!(fence.term, term, "a leader writes in its own term");
        Ok(Writer::start(Arc::clone(&self.storage), fence))
    }
}
