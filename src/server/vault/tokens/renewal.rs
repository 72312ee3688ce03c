//! `auth/token/renew…`.

mod repeat;

use std::time::SystemTime;

use zeroize::Zeroizing;

use super::creation::Limits;
use super::identity::{renew_groups, with_policies};
use super::lease::{LEASES, Moment, Terms};
use super::{Call, Route, Session, Token, Tokens, VaultError, Zeroized, lease, roles};
use crate::clock;
use crate::logical::fields::nanoseconds;
use crate::logical::{Issued, Reply, Response, Schema, bad};
use crate::vault::Result;
use crate::vault::mounts::{MountStorage, MountTable, unserved};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("renew-self")
            .write("token-renew-self", "Renew the calling token.")
            .takes(OWN_RENEWAL)
            .returns(Schema::NO_DATA)
            .run(async |call| renew(&call, call.token()?, true).await),
        Route::new("renew")
            .write("token-renew", "Renew a token.")
            .takes(TOKEN_RENEWAL)
            .returns(Schema::NO_DATA)
            .run(renew_named),
        Route::new("renew-accessor")
            .write("token-renew-accessor", "Renew a token by accessor.")
            .takes(ACCESSOR_RENEWAL)
            .returns(Schema::NO_DATA)
            .run(renew_by_accessor),
    ]
}

impl Tokens {
    async fn renew(
        &self,
        call: &Call,
        token: &Token,
        increment: i64,
        shows_token: bool,
    ) -> Result<Reply> {
        let session = &call.session;
        if token.entry.is_batch() {
            return bad("batch tokens cannot be renewed");
        }
        if token.entry.num_uses < 0 {
            return bad("the token has no uses left: it cannot be renewed");
        }
        let Some((mut lease, stored)) = lease::read(session, token).await? else {
            return bad("invalid lease ID");
        };
        let terms = lease.auth.as_mut().filter(|terms| terms.renewable);
        let Some(terms) = terms.filter(|_| lease.expire_time.0.is_some()) else {
            return bad("lease is not renewable");
        };
        self.ask_role(session, token, terms).await?;
        let path = &token.entry.path;
        if path.starts_with("auth/") && !path.starts_with("auth/token/") {
            let grant = match ask_method(call, token, terms).await? {
                Reply::Login(grant) => grant,
                suspended @ Reply::Suspend(_) => return Ok(suspended),
                _ => return Err(VaultError::PermissionDenied),
            };
            (terms.lease, terms.period, terms.max_ttl) = (grant.ttl, grant.period, grant.max_ttl);
        }
        let now = clock::now();
        let issued = lease.issue_time.0.unwrap_or(SystemTime::UNIX_EPOCH);
        let mut warnings = Vec::new();
        let asked = if 0 < increment {
            increment
        } else {
            terms.lease
        };
        let limits = Limits::read(session, &token.entry.path, &self.storage.settings())
            .await?
            .within(terms.max_ttl);
        let spans = (asked, terms.period, terms.explicit_max_ttl);
        terms.lease = limits.ttl(spans, super::unix_seconds(issued), now, &mut warnings)?;
        let ttl = std::time::Duration::from_nanos(terms.lease.unsigned_abs());
        let mut batch = session.batch();
        let identity = renew_groups(session, &token.entry, terms, &mut batch).await?;
        let mut terms = terms.clone();
        lease.expire_time = Moment(now.checked_add(ttl));
        lease.last_renewal_time = Moment(Some(now));
        // Conflict with a concurrent revocation or renewal.
        batch.expect(&token.id_path(), token.stored.as_deref());
        batch.expect(&format!("{LEASES}{}", token.lease_id()), Some(&stored));
        lease.put(&mut batch);
        if !shows_token {
            terms.client_token = Zeroized::default();
        }
        let response = Response {
            auth: Some(terms.shown("service")),
            warnings,
            ..Response::default()
        };
        let response = identity.iter().fold(response, with_policies);
        self.storage.finish(batch, response).await.map(Reply::from)
    }

    // A renewal uses the role's current settings.
    async fn ask_role(&self, session: &Session, token: &Token, terms: &mut Terms) -> Result<()> {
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
}

async fn renew_named(call: Call) -> Result<Reply> {
    let asked = Zeroizing::new(call.fields().text("token")?);
    if asked.is_empty() {
        return bad("missing token ID");
    }
    match call.tokens().live_token(&call.session, &asked).await? {
        Some(token) => renew(&call, &token, true).await,
        None => bad("token not found"),
    }
}

async fn renew_by_accessor(call: Call) -> Result<Reply> {
    let token = call.tokens().live_token_of_accessor(&call).await?;
    renew(&call, &token, false).await
}

async fn renew(call: &Call, token: &Token, shows_token: bool) -> Result<Reply> {
    let increment =
        nanoseconds(&call.fields().text("increment")?).map_err(VaultError::BadRequest)?;
    call.tokens()
        .renew(call, token, increment, shows_token)
        .await
}

/// What the auth method that issued the token would grant it now.
async fn ask_method(call: &Call, token: &Token, terms: &Terms) -> Result<Reply> {
    let table = MountTable::read(&call.session).await?;
    let Some((mount, _)) = table.route(&token.entry.path) else {
        return bad("the auth method no longer exists, not renewing");
    };
    let Some(method) = mount.entry.auth_method() else {
        return Err(unserved::refusal(&mount.entry));
    };
    let storage = MountStorage::new(call.session.clone(), mount.entry.data_prefix());
    // A Kubernetes lease holds the body of its login, which must still succeed.
    if terms.internal_data["jwt"].is_string() {
        return call
            .repeat_login(&mount.entry, storage, &terms.internal_data)
            .await;
    }
    let issued = Issued {
        policies: token.entry.policies().to_vec(),
        metadata: token.entry.meta.clone().unwrap_or_default(),
        internal_data: terms.internal_data.clone(),
        client_chain: call.session.client.chain.clone(),
    };
    (method.renew)(storage, issued).await.map(Reply::from)
}

const OWN_RENEWAL: Schema = Schema::new(
    "OwnRenewal",
    "increment  duration  The requested TTL, from now.
     token      string    Not used: the request's own token is renewed.",
);
const TOKEN_RENEWAL: Schema = Schema::new(
    "TokenRenewal",
    "token      string!   The token.
     increment  duration  The requested TTL, from now.",
);
const ACCESSOR_RENEWAL: Schema = Schema::new(
    "AccessorRenewal",
    "accessor   string!   The token's accessor.
     increment  duration  The requested TTL, from now.",
);
