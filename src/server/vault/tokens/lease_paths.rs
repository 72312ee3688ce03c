//! `sys/leases/…`. Only tokens get leases. Other leases, from another server's archive, can only be
//! read or discarded.

use serde_json::json;

use super::expiry::name_of;
use super::{Call, LEASES, Lifetime, Route, Tokens};
use crate::logical::{Access, Body, Fields, Name, Reply, Schema, bad, data};
use crate::vault::storage::{Committed, Session, keys_below};
use crate::vault::{Request, Response, Result, object, rfc3339};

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
            .write("leases-renew-lease", "Fails: renew tokens at auth/token.")
            .takes(LEASE_REQUEST)
            .run(renew),
        Route::new("leases/renew/{*url_lease_id}")
            .write("", "Fails: renew tokens at auth/token.")
            .run(renew),
        Route::new("leases/revoke")
            .write("leases-revoke-lease", "Revoke a token and its descendants.")
            .takes(LEASE_REQUEST)
            .run(revoke),
        Route::new("leases/revoke/{*url_lease_id}")
            .write("", "Revoke a token and its descendants.")
            .run(revoke),
        Route::new("leases/revoke-prefix/{*prefix}")
            .access(Access::Sudo)
            .name(Name::PATH)
            .write(
                "leases-revoke-lease-with-prefix",
                "Revoke all tokens that were issued below a path.",
            )
            .run(revoke_prefix),
        Route::new("leases/revoke-force/{*prefix}")
            .access(Access::Sudo)
            .name(Name::PATH)
            .write(
                "leases-force-revoke-lease-with-prefix",
                "Like revoke-prefix, and discard the leases that cannot be revoked.",
            )
            .run(revoke_force),
        Route::new("leases/tidy")
            .tolerate_slash()
            .write("leases-tidy", "Delete leftovers of revoked tokens.")
            .responds(202, Body::Data(Schema::NO_DATA))
            .run(async |call| Ok(call.tokens().begin_tidying())),
    ]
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
            "ttl": lease.ttl(self.clock.now()),
        })))
    }

    /// Revokes all tokens that were issued below `prefix`. Fails if other leases remain.
    pub(crate) async fn revoke_leases_below(
        &self,
        session: &Session,
        prefix: &str,
    ) -> Result<Response> {
        match self.revoke_tokens_below(session, prefix).await?.len() {
            0 => Ok(Response::default()),
            count => bad(format!(
                "{count} lease(s) belong to an engine that Holdfast does not serve: revoke those \
                 credentials in their own system, then write to sys/leases/revoke-force/{}",
                prefix.trim_end_matches('/')
            )),
        }
    }

    /// Returns the storage keys of the leases that do not belong to a token.
    async fn revoke_tokens_below(&self, session: &Session, prefix: &str) -> Result<Vec<String>> {
        let prefix = format!("{LEASES}{}/", prefix.trim_end_matches('/'));
        let (mut names, mut irrevocable) = (Vec::new(), Vec::new());
        for key in keys_below(session, prefix).await? {
            let Some(json) = session.value(&key).await? else {
                continue;
            };
            match Lifetime::parse(&json)?.is_tokens {
                true => names.extend(name_of(&key)),
                false => irrevocable.push(key),
            }
            tokio::task::consume_budget().await;
        }
        self.revoke_trees(names, false).await?;
        Ok(irrevocable)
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

async fn renew(call: Call) -> Result<()> {
    bad(match named(&call).await?.1 {
        Some(lease) if lease.is_tokens => "tokens cannot be renewed through this endpoint",
        Some(_) => "lease is not renewable",
        None => "lease not found",
    })
}

async fn revoke(call: Call) -> Result<()> {
    match named(&call).await? {
        (id, Some(lease)) if lease.is_tokens => {
            call.tokens()
                .revoke_trees(name_of(&id).into_iter().collect(), false)
                .await
        }
        (_, Some(_)) => bad("only token leases can be revoked"),
        (_, None) => Ok(()),
    }
}

async fn revoke_prefix(call: Call) -> Result<Response> {
    call.tokens()
        .revoke_leases_below(&call.session, call.param("prefix"))
        .await
}

async fn revoke_force(call: Call) -> Result<Reply> {
    let (tokens, session) = (call.tokens(), &call.session);
    let irrevocable = tokens
        .revoke_tokens_below(session, call.param("prefix"))
        .await?;
    for keys in irrevocable.chunks(DISCARDS_PER_COMMIT) {
        let mut batch = session.batch();
        keys.iter().for_each(|key| batch.delete(key));
        if let Committed::Conflict = tokens.storage.commit_queued(batch).await? {
            return Ok(Reply::Retry);
        }
    }
    Ok(().into())
}

const DISCARDS_PER_COMMIT: usize = 64;

const LEASE_REQUEST: Schema = Schema::new("LeaseRequest", "lease_id  string!");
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
