//! Lets a write to a secrets engine skip ReadIndex.
//!
//! The attempt runs on the leader's own view. A commit in that view's term proves that no
//! other leader had committed anything when the view was taken, so the view was current.
//! An attempt that commits nothing, such as a denial, gets that proof from ReadIndex
//! afterwards. Without the proof its result is discarded.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::Target;
use crate::logical::{Access, Class};
use crate::physical::PhysicalError;
use crate::types::{Outcome, Term, Transaction};
use crate::vault::backup::loaded_snapshot::is_about_snapshot;
use crate::vault::storage::Session;
use crate::vault::tokens::is_for_others;
use crate::vault::{Method, Request, Vault, VaultError};

/// The term of a view that may be stale.
pub(in crate::vault) struct Tentative {
    term: Term,
    /// ReadIndex has confirmed the view, or the attempt's entry may be in the log.
    is_settled: AtomicBool,
}

impl Tentative {
    pub(in crate::vault) async fn commit(
        &self,
        vault: &Vault,
        transaction: Transaction,
        is_removal: bool,
    ) -> Result<Outcome, PhysicalError> {
        let outcome = match is_removal {
            true => {
                vault
                    .backend
                    .commit_removal_in(self.term, transaction)
                    .await
            }
            false => vault.backend.commit_in(self.term, transaction).await,
        };
        if matches!(outcome, Ok(_) | Err(PhysicalError::OutcomeUnknown { .. })) {
            self.is_settled.store(true, Ordering::Relaxed);
        }
        outcome
    }

    /// Passes on the attempt's result if its view was current. An unknown outcome, and an
    /// error that asks for a retry, need no proof.
    pub(super) async fn confirm<T>(
        &self,
        vault: &Vault,
        result: Result<T, VaultError>,
    ) -> Result<T, VaultError> {
        if self.is_settled.load(Ordering::Relaxed) || result.as_ref().is_err_and(is_for_others) {
            return result;
        }
        if vault.session().await?.reader.applied_term() != Some(self.term) {
            return Err(PhysicalError::NotLeader.into());
        }
        self.is_settled.store(true, Ordering::Relaxed);
        result
    }
}

impl Vault {
    /// A tentative view and the request's target in it, if the request may use one. Only
    /// a secrets engine's handlers qualify, because they have no effect but their commit.
    pub(super) async fn resolve_tentatively(&self, request: &Request) -> Option<(Session, Target)> {
        let is_write = matches!(
            request.method,
            Method::Update | Method::Patch | Method::Delete
        );
        if !is_write || is_about_snapshot(request) {
            return None;
        }
        let reader = self.backend.tentative().await?;
        let tentative = Tentative {
            term: reader.applied_term()?,
            is_settled: AtomicBool::new(false),
        };
        let mut session = self.session_over(reader).await.ok()?;
        session.tentative = Some(Arc::new(tentative));
        let target = Target::find(&session, &request.path).await.ok()?;
        let backend = target.mount.as_ref()?.entry.backend()?;
        let qualifies = matches!(backend.class, Class::Secrets(_))
            && target.access(request.method) == Access::Token;
        qualifies.then_some((session, target))
    }
}
