//! From elected to active: a leader takes the fence before anybody is told
//! that it leads, and is active only for as long as it holds it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::backend::Inner;
use super::fence::{Claimant, Fence};
use super::history::{ABANDONED, ELSEWHERE};
use super::writer::Writer;
use crate::physical::{Leadership, PhysicalError};

/// Before the fence is tried for again.
const PAUSE: Duration = Duration::from_millis(250);
/// How often a leader looks whether it still reaches the storage.
const PROBE: Duration = Duration::from_secs(2);
/// A leader that cannot reach the storage for so long lets another one try.
const PATIENCE: Duration = Duration::from_secs(10);
/// The same for a leader that reaches the wrong database. The voters' reports take two seconds.
const PATIENCE_ELSEWHERE: Duration = Duration::from_secs(4);

/// Follows `elected` (what raft says) until the backend is gone.
pub(super) async fn follow(backend: Weak<Inner>, mut elected: watch::Receiver<Leadership>) {
    let (mut failures, mut led_in) = (Failures::default(), None);
    while let Some(inner) = backend.upgrade() {
        let seen = elected.borrow_and_update().clone();
        let claimed = match seen.is_leader {
            true => inner.claim(seen.term, led_in == Some(seen.term)).await,
            false => Ok(None),
        };
        let pause = match claimed {
            Ok(Some((writer, lost))) => {
                (failures, led_in) = (Failures::default(), Some(seen.term));
                tracing::info!(term = seen.term, "this node is now the storage writer");
                inner.publish(Some(writer), seen.clone());
                drop(inner);
                match until_over(&seen, &mut elected, lost, &backend).await {
                    // The next claim is the answer.
                    Over::Elsewhere | Over::Questioned => continue,
                    Over::Lost => backend.upgrade().map(|it| it.publish(None, unfit(&seen))),
                    Over::Gone => return,
                };
                // Raft will know soon; until then another try is in vain.
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            // A follower, or a leader that stays active to take an operator's acknowledgement.
            Ok(None) => {
                failures = Failures::default();
                inner.publish(None, seen.clone());
                drop(inner);
                if seen.is_leader { PAUSE } else { Duration::MAX }
            }
            Err(error) => {
                inner.publish(None, unfit(&seen));
                failures.note(inner, &error).await
            }
        };
        if let Ok(Err(_)) = tokio::time::timeout(pause, elected.changed()).await {
            return;
        }
    }
}

/// The failed claims since the last success.
#[derive(Default)]
struct Failures {
    since: Option<Instant>,
    logged: String,
}

impl Failures {
    /// Returns the pause before the next claim.
    async fn note(&mut self, inner: Arc<Inner>, error: &PhysicalError) -> Duration {
        if self.logged != error.to_string() {
            self.logged = error.to_string();
            tracing::warn!(%error, "elected leader, but failed to take over the storage; will retry");
        }
        let (patience, pause) = match error {
            // Only an operator can change that.
            PhysicalError::Refused { .. } => (PATIENCE, PATIENCE),
            PhysicalError::Unavailable { reason } if reason == ABANDONED || reason == ELSEWHERE => {
                (PATIENCE_ELSEWHERE, PAUSE)
            }
            _ => (PATIENCE, PAUSE),
        };
        if patience < self.since.get_or_insert_with(Instant::now).elapsed() {
            self.since = None;
            inner.let_another_try().await;
        }
        pause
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
    backend: &Weak<Inner>,
) -> Over {
    let probe = probe(backend);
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
                probe.set(self::probe(backend));
            }
        }
    }
}

/// What a leader finds that looks after its storage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    /// It has been out of reach for too long.
    CutOff,
    /// A [`Fence::questioned`], or another database with the same fence.
    Question,
}

async fn probe(backend: &Weak<Inner>) -> Found {
    // A try may take a while to fail: what counts is when the last one did not.
    let mut reached = Instant::now();
    loop {
        tokio::time::sleep(PROBE).await;
        let Some(history) = backend.upgrade().map(|it| Arc::clone(&it.history)) else {
            return Found::CutOff;
        };
        let record = history.local().await.unwrap_or_default();
        match history.survey(&record).await {
            Ok(survey) => {
                reached = Instant::now();
                let fence = survey.fence.and_then(|stored| Fence::parse(&stored).ok());
                let has_moved = !record.database.matches(&survey.identity);
                if has_moved || fence.is_some_and(|fence| fence.is_question()) {
                    return Found::Question;
                }
            }
            Err(_) if PATIENCE < reached.elapsed() => return Found::CutOff,
            Err(_) => {}
        }
    }
}

impl Inner {
    /// Makes this node the storage's writer, as the leader of `term`. `None`: the cluster has
    /// stopped after a rollback.
    async fn claim(
        &self,
        term: u64,
        has_led: bool,
    ) -> Result<Option<(Writer, oneshot::Receiver<()>)>, PhysicalError> {
        let claimant = Claimant {
            term,
            ..self.claimant()
        };
        let Some(fence) = self.history.seize(&claimant, has_led).await? else {
            return Ok(None);
        };
        assert_eq!(fence.term, term, "a leader writes in its own term");
        (self.views).note_epoch(self.views.epoch(), Fence::epoch(&fence.to_bytes()));
        Ok(Some(Writer::start(Arc::clone(&self.storage), fence)))
    }
}
