//! `auth/token/renew…`: a token lives on.

use std::time::SystemTime;

use zeroize::Zeroizing;

use super::creation::Limits;
use super::lease::{self, LEASES, Moment, Terms};
use super::{Fields, Response, Session, Token, Vault, VaultError, Zeroized, bad, login, roles};
use crate::vault::fields::nanoseconds;
use crate::vault::storage::Committed;
use crate::vault::userpass;

impl Vault {
    /// `None` asks for another try.
    pub(super) async fn renew_token(
        &self,
        session: &Session,
        caller: &Token,
        path: &str,
        fields: Fields<'_>,
    ) -> Result<Option<Response>, VaultError> {
        let increment = fields.text("increment")?;
        let increment = nanoseconds(&increment).map_err(VaultError::BadRequest)?;
        let token = match path {
            "renew-self" => caller.clone(),
            "renew-accessor" => self.live_token_of_accessor(session, fields).await?,
            _ => {
                let asked = Zeroizing::new(fields.text("token")?);
                if asked.is_empty() {
                    return bad("missing token ID");
                }
                match self.live_token(session, &asked).await? {
                    Some(token) => token,
                    None => return bad("token not found"),
                }
            }
        };
        let renewed = self.renew(session, &token, increment).await?;
        Ok(renewed.map(|(mut terms, warnings)| {
            if path == "renew-accessor" {
                terms.client_token = Zeroized::default();
            }
            Response {
                auth: Some(terms.shown("service")),
                warnings,
                ..Response::default()
            }
        }))
    }

    async fn renew(
        &self,
        session: &Session,
        token: &Token,
        increment: i64,
    ) -> Result<Option<(Terms, Vec<String>)>, VaultError> {
        if token.entry.is_batch() {
            return bad("batch tokens cannot be renewed");
        }
        if token.entry.num_uses < 0 {
            return bad("the token was used for the last time: it cannot be renewed");
        }
        let Some((mut lease, stored)) = lease::read(session, token).await? else {
            return bad("invalid lease ID");
        };
        let terms = lease.auth.as_mut().filter(|terms| terms.renewable);
        let Some(terms) = terms.filter(|_| lease.expire_time.0.is_some()) else {
            return bad("lease is not renewable");
        };
        self.ask_role(session, token, terms).await?;
        self.ask_user(session, token, terms).await?;
        let now = self.clock.now();
        let issued = lease.issue_time.0.unwrap_or(SystemTime::UNIX_EPOCH);
        let mut warnings = Vec::new();
        let asked = if 0 < increment {
            increment
        } else {
            terms.lease
        };
        let limits = Limits::read(session, &token.entry.path, &self.settings())
            .await?
            .within(terms.max_ttl);
        let spans = (asked, terms.period, terms.explicit_max_ttl);
        terms.lease = limits.ttl(spans, super::unix_seconds(issued), now, &mut warnings)?;
        let ttl = std::time::Duration::from_nanos(terms.lease.unsigned_abs());
        let terms = terms.clone();
        lease.expire_time = Moment(now.checked_add(ttl));
        lease.last_renewal_time = Moment(Some(now));
        let mut batch = session.batch();
        // Neither a token that was revoked nor one that was renewed meanwhile.
        batch.expect(&token.id_path(), token.stored.as_deref());
        batch.expect(&format!("{LEASES}{}", token.lease_id()), Some(&stored));
        lease.put(&mut batch);
        Ok(match self.commit(batch).await? {
            Committed::Applied => Some((terms, warnings)),
            Committed::Conflict => None,
        })
    }

    // What a role says counts as of now.
    async fn ask_role(
        &self,
        session: &Session,
        token: &Token,
        terms: &mut Terms,
    ) -> Result<(), VaultError> {
        let name = &token.entry.role;
        if name.is_empty() || !token.entry.path.starts_with("auth/token/") {
            return Ok(());
        }
        let Some(role) = roles::read(session, name).await? else {
            return Err(VaultError::Internal(format!(
                "original token role {name:?} could not be found, not renewing"
            )));
        };
        terms.period = role.token_period;
        terms.explicit_max_ttl = role.token_explicit_max_ttl;
        Ok(())
    }

    // Nor does who is gone, or may do something else now, keep what there was.
    async fn ask_user(
        &self,
        session: &Session,
        token: &Token,
        terms: &mut Terms,
    ) -> Result<(), VaultError> {
        let entry = &token.entry;
        if !entry.path.starts_with("auth/") || entry.path.starts_with("auth/token/") {
            return Ok(());
        }
        let name = entry.meta.as_ref().and_then(|meta| meta.get(login::NAME));
        let name = name.map_or("", String::as_str);
        let Some(grant) = userpass::grant_of(session, &entry.path, name).await? else {
            return bad("whoever got the token no longer exists, not renewing");
        };
        if !grant.is_of(entry.policies()) {
            return Err(VaultError::Internal(
                "policies have changed, not renewing".to_owned(),
            ));
        }
        terms.period = grant.period;
        terms.max_ttl = grant.max_ttl;
        Ok(())
    }
}
