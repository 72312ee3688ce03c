//! Lets a write to a secrets engine skip ReadIndex.
//!
//! The attempt runs on the leader's own view. A commit in that view's term proves that no
//! other leader had committed anything when the view was taken, so the view was current.
//! An attempt that commits nothing, such as a denial, gets that proof from ReadIndex
//! afterwards. Without the proof its result is discarded.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Session, Storage};
use crate::physical::PhysicalError;
use crate::types::{Outcome, Term, Transaction};
use crate::vault::{Result, is_for_others};

/// The term of a view that may be stale.
pub(crate) struct Tentative {
    term: Term,
    /// ReadIndex has confirmed the view, or the attempt's entry may be in the log.
    is_settled: AtomicBool,
}

impl Tentative {
    pub(super) async fn commit(
        &self,
        storage: &Storage,
        transaction: Transaction,
        is_removal: bool,
    ) -> Result<Outcome, PhysicalError> {
        let outcome = match is_removal {
            true => {
                storage
                    .backend
                    .commit_removal_in(self.term, transaction)
                    .await
            }
            false => storage.backend.commit_in(self.term, transaction).await,
        };
        if matches!(outcome, Ok(_) | Err(PhysicalError::OutcomeUnknown { .. })) {
            self.is_settled.store(true, Ordering::Relaxed);
        }
        outcome
    }

    /// Passes on the attempt's result if its view was current. An unknown outcome, and an
    /// error that asks for a retry, need no proof.
    pub(crate) async fn confirm<T>(&self, storage: &Storage, result: Result<T>) -> Result<T> {
        if self.is_settled.load(Ordering::Relaxed) || result.as_ref().is_err_and(is_for_others) {
            return result;
        }
        if storage.session().await?.reader.applied_term() != Some(self.term) {
            return Err(PhysicalError::NotLeader.into());
        }
        self.is_settled.store(true, Ordering::Relaxed);
        result
    }
}

impl Storage {
    /// A view that no quorum has confirmed, if this node leads and may write on one.
    pub(crate) async fn tentative_session(&self) -> Option<Session> {
        let reader = self.backend.tentative().await?;
        let tentative = Tentative {
            term: reader.applied_term()?,
            is_settled: AtomicBool::new(false),
        };
        let mut session = self.session_over(reader).await.ok()?;
        session.tentative = Some(Arc::new(tentative));
        Some(session)
    }
}
