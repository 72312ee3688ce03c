//! Issues tokens for successful logins.

use serde_json::json;

use super::creation::{Limits, sealed};
use super::identity::with_policies;
use super::lease::{Terms, role_of};
use super::new_token::NewToken;
use super::policies::{check_assignable, sanitized};
use super::{TokenEntry, Tokens, present_salt};
use crate::clock;
use crate::logical::{Grant, bad, cidrs};
use crate::vault::identity::{IdentityStore, identity_of_grant};
use crate::vault::mounts::StoredMount;
use crate::vault::storage::{Batch, Session};
use crate::vault::{Response, Result};

impl Tokens {
    /// Issues the token of a login at `path`, in one transaction with what the auth method
    /// read and wrote. `None` asks for another try.
    pub(crate) async fn token_of_login(
        &self,
        session: &Session,
        mount: &StoredMount,
        path: &str,
        mut grant: Grant,
        mut batch: Batch<'_>,
    ) -> Result<Option<Response>> {
        let policies = sanitized(&grant.policies, !grant.is_without_default);
        if policies.iter().any(|policy| policy == "root") {
            return bad("auth methods cannot create root tokens");
        }
        check_assignable(&policies)?;
        if !grant.allows_any_login_address || grant.binds_client {
            cidrs::check(session.client.address, &grant.bound_cidrs)?;
        }
        let bound_cidrs = match grant.binds_client {
            true => vec![cidrs::known(session.client.address)?.to_string()],
            false => grant.bound_cidrs.clone(),
        };
        let identity =
            identity_of_grant(&self.storage, session, &mount.entry, &grant, &mut batch).await?;
        let now = clock::now();
        let mut entry = TokenEntry {
            policies: Some(policies),
            path: path.to_owned(),
            display_name: display_name(mount, &grant),
            meta: Some(grant.metadata.clone()),
            bound_cidrs: Some(bound_cidrs).filter(|cidrs| !cidrs.is_empty()),
            entity_id: identity.entity_id().to_owned(),
            num_uses: grant.num_uses,
            explicit_max_ttl: grant.explicit_max_ttl,
            period: grant.period,
            ..TokenEntry::service(now)
        };
        let mut warnings = Vec::new();
        let limits = Limits::of(&mount.entry, &self.storage.settings()).within(grant.max_ttl);
        let spans = (grant.ttl, grant.period, grant.explicit_max_ttl);
        entry.ttl = limits.ttl(spans, entry.creation_time, now, &mut warnings)?;
        if mount.entry.gives_batch_tokens(grant.token_type) {
            if entry.is_limited() {
                return bad("batch tokens cannot have a limited use count");
            }
            self.admit_batch_token(session, path, role_of(&grant.internal_data))
                .await?;
            let response = with_policies(sealed(session, entry, warnings), &identity);
            return match batch.is_empty() {
                true => Ok(Some(response)),
                false => self.storage.finish(batch, response).await,
            };
        }
        let mut token = NewToken::of(entry, now);
        IdentityStore::read(session)
            .await?
            .retain_group_aliases(mount.entry.accessor(), &mut grant.group_aliases);
        record_grant(&mut token.terms, mount, grant);
        let salt = present_salt(session).await?;
        let response = Response {
            auth: Some(token.shown()),
            warnings,
            ..Response::default()
        };
        let response = with_policies(response, &identity);
        self.issue(session, (&token, &salt), batch, response).await
    }
}

fn display_name(mount: &StoredMount, grant: &Grant) -> String {
    let name = mount.entry.path().replace('/', "-") + &grant.display_name;
    name.strip_suffix('-').unwrap_or(&name).to_owned()
}

/// Stores what a renewal needs, including the aliases that refresh external groups.
fn record_grant(terms: &mut Terms, mount: &StoredMount, grant: Grant) {
    let (kind, accessor) = (mount.entry.kind(), mount.entry.accessor());
    let alias = |name| json!({"mount_type": kind, "mount_accessor": accessor, "name": name});
    terms.renewable = true;
    terms.max_ttl = grant.max_ttl;
    terms.period = grant.period;
    terms.explicit_max_ttl = grant.explicit_max_ttl;
    terms.internal_data = grant.internal_data;
    terms.alias = alias(grant.name);
    terms.group_aliases = grant.group_aliases.into_iter().map(alias).collect();
}
