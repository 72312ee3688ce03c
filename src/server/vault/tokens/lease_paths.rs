//! `sys/leases/…`. The leases of an engine that Holdfast does not serve can only be read or
//! discarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::json;

use super::expiry::name_of;
use super::lease::Lease;
use super::secret_leases::{SecretLease, engine_of};
use super::{Call, LEASES, Lifetime, Route, Tokens};
use crate::clock;
use crate::logical::{Access, Body, Fields, Name, Reply, Schema, bad, data};
use crate::vault::mounts::MountTable;
use crate::vault::storage::{Committed, Session, keys_below};
use crate::vault::{Request, Response, Result, VaultError, object, rfc3339};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("leases/lookup")
            .write("leases-read-lease", "Read a lease.")
            .takes(LEASE_REQUEST)
            .returns(LEASE)
            .run(look_up),
        Route::new("leases/lookup/{*prefix}")
            .access(Access::Sudo)
            .list("leases-look-up", "List the leases below a path.")
            .run(list),
        Route::new("leases/renew")
            .write("leases-renew-lease", "Renew the lease of a secret.")
            .takes(RENEWAL_REQUEST)
            .returns(Schema::NO_DATA)
            .run(renew),
        Route::new("leases/renew/{*url_lease_id}")
            .write("", "Renew the lease of a secret.")
            .takes(RENEWAL_REQUEST)
            .run(renew),
        Route::new("leases/revoke")
            .write(
                "leases-revoke-lease",
                "Revoke a secret, or a token and its descendants.",
            )
            .takes(REVOCATION_REQUEST)
            .run(revoke),
        Route::new("leases/revoke/{*url_lease_id}")
            .write("", "Revoke a secret, or a token and its descendants.")
            .takes(REVOCATION_REQUEST)
            .run(revoke),
        Route::new("leases/revoke-prefix/{*prefix}")
            .access(Access::Sudo)
            .name(Name::PATH)
            .write(
                "leases-revoke-lease-with-prefix",
                "Revoke all tokens and secrets that were issued below a path.",
            )
            .takes(PREFIX_REQUEST)
            .run(revoke_prefix),
        Route::new("leases/revoke-force/{*prefix}")
            .access(Access::Sudo)
            .name(Name::PATH)
            .write(
                "leases-force-revoke-lease-with-prefix",
                "Like revoke-prefix, and discard the leases that cannot be revoked.",
            )
            .takes(PREFIX_REQUEST)
            .run(revoke_force),
        Route::new("leases/count")
            .on_active()
            .read(
                "leases-count",
                "Count the leases whose revocation has failed.",
            )
            .query("type  string!  irrevocable.")
            .returns(LEASE_COUNT)
            .responds(404, Body::ERRORS)
            .run(count_irrevocable),
        Route::new("leases/tidy")
            .tolerate_slash()
            .write("leases-tidy", "Delete leftovers of revoked tokens.")
            .responds(202, Body::Data(Schema::NO_DATA))
            .run(async |call| Ok(call.tokens().begin_tidying())),
    ]
}

async fn count_irrevocable(call: Call) -> Result<Response> {
    let kind = call.request.query.get("type");
    if !kind.is_some_and(|kind| kind.eq_ignore_ascii_case("irrevocable")) {
        return Err(VaultError::NotFound);
    }
    let table = MountTable::read(&call.session).await?;
    let failed = call.tokens().expiry.agenda().failed.clone();
    let mut counts = BTreeMap::<&str, u64>::new();
    for id in failed.iter().filter_map(|key| key.strip_prefix(LEASES)) {
        let accessor = table.route(id).map(|(mount, _)| mount.entry.accessor());
        *counts.entry(accessor.unwrap_or_default()).or_default() += 1;
    }
    let counted = json!({"lease_count": failed.len(), "counts": counts});
    Ok(data(object(counted)))
}

impl Tokens {
    fn shown(&self, id: &str, lease: &Lifetime) -> Response {
        data(object(json!({
            "id": id,
            "path": lease.path,
            "issue_time": lease.issued.map(rfc3339),
            "expire_time": lease.expires.map(rfc3339),
            "last_renewal": lease.renewed.map(rfc3339),
            "renewable": lease.is_renewable,
            "ttl": lease.ttl(clock::now()),
        })))
    }

    /// Revokes everything that was issued below `prefix`. Fails if a lease remains.
    pub(crate) async fn revoke_leases_below(
        &self,
        session: &Session,
        prefix: &str,
    ) -> Result<Response> {
        let (served, unserved) = self.revoke_tokens_below(session, prefix).await?;
        let response = self.secrets.revoke(&served).await?;
        match unserved.len() {
            0 => Ok(response),
            count => bad(format!(
                "{count} lease(s) belong to an engine that Holdfast does not serve: revoke those \
                 credentials in their own system, then write to sys/leases/revoke-force/{}, which \
                 ends all leases below that path and drops the database accounts that it can",
                prefix.trim_end_matches('/')
            )),
        }
    }

    /// Revokes the secrets that the mount `uuid` leased when its path was `prefix`.
    pub(crate) async fn revoke_leases_of_moved(
        &self,
        session: &Session,
        prefix: &str,
        uuid: &str,
    ) -> Result<()> {
        let mut own = Vec::new();
        for key in keys_below(session, format!("{LEASES}{prefix}")).await? {
            let found = SecretLease::read(session, &key).await?;
            own.extend(found.filter(|it| it.lease.mount_uuid == uuid).map(|_| key));
            tokio::task::consume_budget().await;
        }
        self.secrets.revoke(&own).await.map(drop)
    }

    /// Returns the storage keys of the leases of secrets, of served engines and of others.
    async fn revoke_tokens_below(
        &self,
        session: &Session,
        prefix: &str,
    ) -> Result<(Vec<String>, Vec<String>)> {
        let prefix = format!("{LEASES}{}/", prefix.trim_end_matches('/'));
        let (mut names, mut served, mut unserved) = (Vec::new(), Vec::new(), Vec::new());
        for key in keys_below(session, prefix).await? {
            let Some(json) = session.value(&key).await? else {
                continue;
            };
            let lease = Lease::parse(&json)?;
            match lease.auth {
                Some(_) => names.extend(name_of(&key)),
                None if engine_of(session, &lease).await?.is_some() => served.push(key),
                None => unserved.push(key),
            }
            tokio::task::consume_budget().await;
        }
        self.revoke_trees(names, false).await?;
        Ok((served, unserved))
    }
}

fn lease_id(request: &Request, in_path: &str) -> Result<String> {
    let fields = Fields::of(request.body.as_ref());
    let id = match (in_path, fields.text("lease_id")?) {
        ("", named) if named.is_empty() => fields.text("url_lease_id")?,
        ("", named) => named,
        (in_path, _) => in_path.to_owned(),
    };
    if id.is_empty() {
        return bad("lease_id must be specified");
    }
    Ok(id)
}

/// The id that a call names, and its lease if there is one.
async fn named(call: &Call) -> Result<(String, Option<Lifetime>)> {
    let id = lease_id(&call.request, call.param("url_lease_id"))?;
    let json = call.session.value(&format!("{LEASES}{id}")).await?;
    Ok((id, json.map(|json| Lifetime::parse(&json)).transpose()?))
}

async fn list(call: Call) -> Result<Response> {
    let prefix = format!("{LEASES}{}", call.param("prefix"));
    call.list_stored(&prefix).await
}

async fn look_up(call: Call) -> Result<Response> {
    match named(&call).await? {
        (id, Some(lease)) => Ok(call.tokens().shown(&id, &lease)),
        (_, None) => bad("invalid lease"),
    }
}

async fn renew(call: Call) -> Result<Reply> {
    let (id, lifetime) = named(&call).await?;
    let increment = call.fields().seconds("increment")?;
    match SecretLease::read(&call.session, &format!("{LEASES}{id}")).await? {
        Some(found) => (call.tokens().renew_secret(&call.session, found, increment)).await,
        None if lifetime.is_some() => bad("tokens cannot be renewed through this endpoint"),
        None => bad("lease not found"),
    }
}

async fn revoke(call: Call) -> Result<Reply> {
    let (id, lifetime) = named(&call).await?;
    let key = format!("{LEASES}{id}");
    match SecretLease::read(&call.session, &key).await? {
        Some(SecretLease { engine: None, .. }) => {
            bad("the lease belongs to an engine that Holdfast does not serve")
        }
        Some(_) => {
            let secrets = Arc::clone(&call.tokens().secrets);
            Ok(Reply::defer(async move { secrets.revoke(&[key]).await }))
        }
        None => {
            let names = Vec::from_iter(lifetime.and(name_of(&id)));
            call.tokens()
                .revoke_trees(names, false)
                .await
                .map(Reply::from)
        }
    }
}

async fn revoke_prefix(call: Call) -> Result<Response> {
    call.tokens()
        .revoke_leases_below(&call.session, call.param("prefix"))
        .await
}

async fn revoke_force(call: Call) -> Result<Reply> {
    let (tokens, session) = (call.tokens(), &call.session);
    let (served, unserved) = tokens
        .revoke_tokens_below(session, call.param("prefix"))
        .await?;
    if let Err(error) = tokens.secrets.revoke(&served).await {
        tracing::warn!(%error, "discarding leases whose secrets may not be revoked");
    }
    for keys in [served, unserved].concat().chunks(DISCARDS_PER_COMMIT) {
        let mut batch = session.batch();
        keys.iter().for_each(|key| batch.delete(key));
        if let Committed::Conflict = tokens.storage.commit_queued(batch).await? {
            return Ok(Reply::Retry);
        }
    }
    Ok(().into())
}

const DISCARDS_PER_COMMIT: usize = 64;

const LEASE_REQUEST: Schema = Schema::new("LeaseRequest", "lease_id  string!  The lease.");
const REVOCATION_REQUEST: Schema = Schema::new(
    "LeaseRevocationRequest",
    "lease_id      string        The lease.
     url_lease_id  string        The same, as the path gives it.
     sync          boolean=true  Wait for the revocation. Holdfast always does.",
);
const PREFIX_REQUEST: Schema = REVOCATION_REQUEST.only("PrefixRevocationRequest", &["sync"]);
const RENEWAL_REQUEST: Schema = Schema::new(
    "LeaseRenewalRequest",
    "lease_id      string    The lease.
     increment     duration  The new TTL.
     url_lease_id  string    The same, as the path gives it.",
);
const LEASE: Schema = Schema::new(
    "Lease",
    "id            string!
     path          string!
     issue_time    time?!
     expire_time   time?!
     last_renewal  time?!
     renewable     boolean!
     ttl           integer!",
);
const LEASE_COUNT: Schema = Schema::new(
    "LeaseCount",
    "lease_count  integer!
     counts       {integer}!  By mount accessor.",
);
