//! Tokens that people get who have shown who they are.

use std::collections::BTreeMap;

use super::creation::{Limits, sealed};
use super::new_token::NewToken;
use super::policies::{check_assignable, sanitized};
use super::{GENERATIONS_MAX, TokenEntry, cidrs, find, present_salt};
use crate::types::StoredValue;
use crate::vault::identity::{Identity, IdentityStore};
use crate::vault::mounts::{MountTable, StoredMount};
use crate::vault::storage::{Committed, Session};
use crate::vault::unseal::bad;
use crate::vault::{Response, Vault, VaultError};

/// What a way to authenticate grants. Spans are in nanoseconds; 0 says nothing.
#[derive(Default)]
pub(in crate::vault) struct Grant {
    /// Who it is.
    pub(in crate::vault) name: String,
    pub(in crate::vault) policies: Vec<String>,
    pub(in crate::vault) is_without_default: bool,
    pub(in crate::vault) ttl: i64,
    pub(in crate::vault) max_ttl: i64,
    pub(in crate::vault) explicit_max_ttl: i64,
    pub(in crate::vault) period: i64,
    pub(in crate::vault) num_uses: i64,
    pub(in crate::vault) bound_cidrs: Vec<String>,
    /// The token works only from the address that logs in.
    pub(in crate::vault) binds_client: bool,
    /// The stored `token_type`; the mount may override it.
    pub(in crate::vault) token_type: u8,
}

/// What the name is called in the token.
pub(super) const NAME: &str = "username";

impl Grant {
    /// With the policy that everybody gets, in order.
    fn all_policies(&self) -> Vec<String> {
        sanitized(&self.policies, !self.is_without_default)
    }

    /// Whether a token still has what it would get now.
    pub(super) fn is_of(&self, policies: &[String]) -> bool {
        let others = |policies: &[String]| -> Vec<String> {
            let others = policies.iter().filter(|policy| *policy != "default");
            others.cloned().collect()
        };
        others(&self.all_policies()) == others(policies)
    }
}

impl TokenEntry {
    pub(in crate::vault) fn has_entity(&self) -> bool {
        !self.entity_id.is_empty()
    }

    /// The identity that the token acts as: its entity, or else the alias of the login
    /// that it descends from. Holdfast creates no entity at a login.
    pub(in crate::vault) async fn identity(
        &self,
        session: &Session,
    ) -> Result<Option<Identity>, VaultError> {
        let store = IdentityStore::read(session).await?;
        if self.has_entity() {
            return store.of_entity(&self.entity_id).map(Some);
        }
        let mut ancestor = None;
        for _ in 0..=GENERATIONS_MAX + 1 {
            let token = ancestor.as_deref().unwrap_or(self);
            if token.is_root() {
                return Ok(None);
            }
            if token.parent.as_str().is_empty() {
                let table = MountTable::read(session).await?;
                // A token's creator chooses its metadata, so only a login's name counts.
                let mount = table
                    .route(&token.path)
                    .filter(|_| !token.path.starts_with("auth/token/"));
                let login = mount.zip(token.meta.as_ref().and_then(|meta| meta.get(NAME)));
                return login
                    .map(|((mount, _), name)| store.of_login(&mount.entry, name))
                    .transpose();
            }
            let parent = find(session, token.parent.as_str()).await?;
            ancestor = Some(parent.ok_or(VaultError::PermissionDenied)?.entry);
        }
        Err(VaultError::PermissionDenied)
    }
}

impl Vault {
    /// A token for whoever logged in at `path`, of this mount, and is still stored as
    /// `who` says; `None` asks for another try.
    pub(in crate::vault) async fn token_of_login(
        &self,
        session: &Session,
        mount: &StoredMount,
        path: &str,
        (grant, who): (Grant, &(String, StoredValue)),
    ) -> Result<Option<Response>, VaultError> {
        let policies = grant.all_policies();
        if policies.iter().any(|policy| policy == "root") {
            return bad("auth methods cannot create root tokens");
        }
        check_assignable(&policies)?;
        cidrs::check_client(&grant.bound_cidrs)?;
        let bound_cidrs = match grant.binds_client {
            true => vec![cidrs::known_client()?.to_string()],
            false => grant.bound_cidrs,
        };
        let identity = IdentityStore::read(session)
            .await?
            .of_login(&mount.entry, &grant.name)?;
        let now = self.clock.now();
        let mut entry = TokenEntry {
            policies: Some(policies),
            path: path.to_owned(),
            display_name: format!(
                "{}-{}",
                mount.entry.path().trim_end_matches('/').replace('/', "-"),
                grant.name
            ),
            meta: Some(BTreeMap::from([(NAME.to_owned(), grant.name)])),
            bound_cidrs: Some(bound_cidrs).filter(|cidrs| !cidrs.is_empty()),
            entity_id: identity.entity_id().to_owned(),
            num_uses: grant.num_uses,
            explicit_max_ttl: grant.explicit_max_ttl,
            period: grant.period,
            ..TokenEntry::service(now)
        };
        let mut warnings = Vec::new();
        let limits = Limits::of(&mount.entry, &self.settings()).within(grant.max_ttl);
        let spans = (grant.ttl, grant.period, grant.explicit_max_ttl);
        entry.ttl = limits.ttl(spans, entry.creation_time, now, &mut warnings)?;
        if mount.entry.gives_batch_tokens(grant.token_type) {
            if entry.is_limited() {
                return bad("batch tokens cannot have a limited use count");
            }
            return Ok(Some(sealed(session, entry, warnings)));
        }
        let mut token = NewToken::of(entry, now);
        token.terms.renewable = true;
        token.terms.max_ttl = grant.max_ttl;
        token.terms.period = grant.period;
        token.terms.explicit_max_ttl = grant.explicit_max_ttl;
        let salt = present_salt(session).await?;
        let mut batch = session.batch();
        // Not after the mount was moved or disabled: nobody would revoke it.
        batch.expect(&mount.storage_path, Some(&mount.stored));
        batch.expect(&who.0, Some(&who.1));
        token.put(&mut batch, &salt);
        match self.commit(batch).await? {
            Committed::Conflict => Ok(None),
            Committed::Applied => Ok(Some(Response {
                auth: Some(token.shown()),
                warnings,
                ..Response::default()
            })),
        }
    }
}
