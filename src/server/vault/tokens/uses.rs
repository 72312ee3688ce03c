//! Limited-use tokens. Each use is committed before the request runs, with the count as a
//! precondition, so a single-use token works once in the whole cluster despite concurrent requests.

use std::sync::Arc;

use super::expiry::Claim;
use super::{REVOKED, Token, TokenEntry, Tokens, find_named, lease};
use crate::vault::storage::{Committed, Session};
use crate::vault::{Request, Result, VaultError, internal, invites_retry};

/// Serializes the uses of a token, so that their commits do not conflict.
#[derive(Default)]
pub(crate) struct UseLocks([tokio::sync::Mutex<()>; 16]);

impl UseLocks {
    fn of(&self, name: &str) -> &tokio::sync::Mutex<()> {
        let sum: usize = name.bytes().map(usize::from).sum();
        &self.0[sum % self.0.len()]
    }

    /// Blocks all use counting, so that a token in constant use can be revoked.
    pub(super) async fn all(&self) -> Vec<tokio::sync::MutexGuard<'_, ()>> {
        let mut turns = Vec::with_capacity(self.0.len());
        for one in &self.0 {
            turns.push(one.lock().await);
        }
        turns
    }
}

/// The client of a request, through all of its attempts.
#[derive(Default)]
pub(crate) struct Visitor {
    pub(crate) token: Option<Token>,
    /// The most keys that a list may return; 0 means unlimited.
    pub(crate) page_max: u64,
    // Keeps a retry from counting the use again.
    pub(crate) is_counted: bool,
    /// Keeps a token whose last use is spent until the request ends.
    pub(crate) claim: Option<Claim>,
    /// The client's listener requires a token where the route only prefers one.
    pub(crate) needs_token: bool,
}

impl Visitor {
    /// The error to return. Once a use is spent, the request must not be retried on another node,
    /// which would deny it with a misleading error.
    pub(crate) fn failure(&self, error: VaultError) -> VaultError {
        match self.is_counted && invites_retry(&error) {
            true => VaultError::Internal(format!(
                "a token use was consumed, but the request was not executed: {error}"
            )),
            false => error,
        }
    }
}

impl Tokens {
    /// Returns the request's valid token, and counts a use if it is limited. Only the active node
    /// counts, so a standby fails with `Standby` for such a token.
    pub(crate) async fn identify(
        &self,
        session: &Session,
        request: &Request,
        visitor: &mut Visitor,
    ) -> Result<Token> {
        if let Some(known) = visitor.token.as_ref().filter(|_| visitor.is_counted) {
            // The token may be revoked by now, but was valid when the use was counted.
            let token = find_named(session, &known.name).await?;
            return token.ok_or(VaultError::PermissionDenied);
        }
        let text = request.token.as_ref().map(|text| text.as_str());
        let mut token = self.presented(session, text).await?;
        if token.entry.is_limited() {
            self.storage.refuse_on_standby(request)?;
            visitor.claim = Some(self.expiry.claim(&[token.name.to_string()]));
            token = self.count_use(&token.name).await?;
            visitor.is_counted = true;
        }
        visitor.token = Some(token.clone());
        Ok(token)
    }

    /// Returns the request's valid token.
    pub(crate) async fn identify_without_use(
        &self,
        session: &Session,
        request: &Request,
        visitor: &mut Visitor,
    ) -> Result<Token> {
        let text = request.token.as_ref().map(|text| text.as_str());
        let token = self.presented(session, text).await?;
        Ok(visitor.token.insert(token).clone())
    }

    async fn count_use(&self, name: &str) -> Result<Token> {
        const TRIES: usize = 8;
        let _turn = self.use_locks.of(name).lock().await;
        for _ in 0..TRIES {
            let session = self.storage.session().await?;
            let found = find_named(&session, name).await?;
            let mut token = found.ok_or(VaultError::PermissionDenied)?;
            if !self.is_live(&session, &token).await? {
                return Err(VaultError::PermissionDenied);
            }
            let mut entry = TokenEntry::clone(&token.entry);
            let mut batch = session.batch();
            if entry.num_uses == 1 {
                // The request that spends this use still needs the token's policies.
                entry.num_uses = REVOKED;
                token.fence(&mut batch);
                batch.put(&token.id_path(), &entry.to_json());
                lease::put_ended(&session, &mut batch, &token, false).await?;
            } else {
                entry.num_uses -= 1;
                batch.expect(&token.id_path(), token.stored.as_deref());
                batch.put(&token.id_path(), &entry.to_json());
            }
            if self.storage.commit(batch).await? == Committed::Applied {
                token.entry = Arc::new(entry);
                return Ok(token);
            }
        }
        internal("the token changed too often while a use of it was counted: try again")
    }
}
