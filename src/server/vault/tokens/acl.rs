//! The ACL of a token.

use std::sync::Arc;

use super::TokenEntry;
use crate::vault::Result;
use crate::vault::identity::IdentityStore;
use crate::vault::policies::Acl;
use crate::vault::policies::memo::Inputs;
use crate::vault::policies::store::{POLICIES, cached_acl, now};
use crate::vault::storage::Session;

impl TokenEntry {
    /// The ACL of a token's own policies and those of its identity. A name without a
    /// policy grants nothing.
    ///
    /// # Errors
    /// `Forbidden` for an identity that may not act. `Internal` for a stored policy that
    /// does not parse, because it may deny something.
    pub(crate) async fn acl(&self, session: &Session) -> Result<Arc<Acl>> {
        if self.is_root() {
            if self.has_entity() {
                self.identity(session).await?;
            }
            return Ok(Arc::new(Acl::root()));
        }
        let identities = IdentityStore::read(session).await?;
        let inputs = Inputs {
            policies: session.reader.folder_digest(POLICIES),
            identities: Arc::downgrade(&identities),
        };
        if let Some(acl) = self.acl.get(&inputs, now()) {
            return Ok(acl);
        }
        if !self.has_entity() && identities.is_empty() {
            let own = cached_acl(session, self.policies(), self.no_identity_policies, None).await?;
            if !own.needs_identity {
                self.acl.set(inputs, own.until, &own.acl);
                return Ok(own.acl);
            }
        }
        let identity = self.identity(session).await?;
        let merged = cached_acl(
            session,
            self.policies(),
            self.no_identity_policies,
            identity.as_ref(),
        )
        .await?;
        // The identity of a login without an entity also depends on the mount table.
        if self.has_entity() || identity.is_none() {
            self.acl.set(inputs, merged.until, &merged.acl);
        }
        Ok(merged.acl)
    }
}
