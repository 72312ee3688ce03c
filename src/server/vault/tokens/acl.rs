//! The ACL of a token.

use std::sync::{Arc, LazyLock};

use super::TokenEntry;
use crate::vault::Result;
use crate::vault::identity::{Identity, IdentityStore};
use crate::vault::policies::Acl;
use crate::vault::policies::memo::Inputs;
use crate::vault::policies::store::{CachedAcl, POLICIES, cached_acl, now};
use crate::vault::storage::Session;

impl TokenEntry {
    /// The ACL of a token's own policies and those of its identity. A name without a
    /// policy grants nothing.
    ///
    /// # Errors
    /// `Forbidden` for an identity that may not act. `Internal` for a stored policy that
    /// does not parse, because it may deny something.
    pub(crate) async fn acl(&self, session: &Session) -> Result<Arc<Acl>> {
        self.acl_in(session, false).await
    }

    /// As [`Self::acl`], but it may lack the grants on the token's own entity in `identity/`.
    /// Those are the only templates of most tokens, so many entities can share this ACL.
    pub(crate) async fn engine_acl(&self, session: &Session) -> Result<Arc<Acl>> {
        self.acl_in(session, self.has_entity()).await
    }

    async fn acl_in(&self, session: &Session, is_shared: bool) -> Result<Arc<Acl>> {
        static ROOT: LazyLock<Arc<Acl>> = LazyLock::new(|| Arc::new(Acl::root()));
        if self.is_root() {
            if self.has_entity() {
                Box::pin(self.identity(session)).await?;
            }
            return Ok(Arc::clone(&ROOT));
        }
        let identities = IdentityStore::read(session).await?;
        let inputs = Inputs {
            policies: session.reader.folder_digest(POLICIES),
            identities: Arc::downgrade(&identities),
        };
        let memo = match is_shared {
            true => &self.engine_acl,
            false => &self.acl,
        };
        if let Some(acl) = memo.get(&inputs, now()) {
            return Ok(acl);
        }
        let (merged, is_reusable) = Box::pin(self.merge(session, &identities, is_shared)).await?;
        if is_reusable {
            memo.set(inputs, merged.acl.until, &merged.acl);
        }
        Ok(merged.acl)
    }

    /// The ACL, and whether it depends only on the token, the policies and the identities.
    async fn merge(
        &self,
        session: &Session,
        identities: &IdentityStore,
        is_shared: bool,
    ) -> Result<(CachedAcl, bool)> {
        if !self.has_entity() && identities.is_empty() {
            let own = cached_acl(session, self.policy_names(None), None).await?;
            if !own.needs_identity {
                return Ok((own, true));
            }
        }
        let identity = self.identity(session).await?;
        let identity = identity.as_ref();
        if is_shared {
            let shared = cached_acl(session, self.policy_names(identity), None).await?;
            if !shared.needs_identity {
                return Ok((shared, true));
            }
        }
        let merged = cached_acl(session, self.policy_names(identity), identity).await?;
        // The identity of a login without an entity also depends on the mount table.
        Ok((merged, self.has_entity() || identity.is_none()))
    }

    /// The token's policies, then its identity's, and how many of them may grant.
    pub(crate) fn policy_names(&self, identity: Option<&Identity>) -> (Vec<String>, usize) {
        let mut names = self.policies().to_vec();
        if !self.no_identity_policies {
            names.extend(identity.into_iter().flat_map(Identity::policies));
        }
        let granting = match identity.is_some_and(Identity::is_lost) {
            true => self.policies().len(),
            false => names.len(),
        };
        (names, granting)
    }
}
