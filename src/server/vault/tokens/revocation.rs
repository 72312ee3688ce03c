//! Revokes tokens and their descendants.
//!
//! Revocation first marks the tokens, parents before children. A marked token is rejected, and
//! cannot create children, because creation expects the parent's entry unchanged. It then deletes
//! their entries, children before parents. After a crash, the next active node finds the first
//! token's lease due and repeats the steps, which are idempotent. Every step expects the entries
//! that it read, so none touches a token that a restore has brought back.
//!
//! A mark keeps only the fields that removal needs, so it is small however large the token was.

use std::collections::BTreeSet;
use std::time::SystemTime;

use serde::Serialize;
use zeroize::Zeroizing;

use super::lease::LEASES;
use super::lookup::{ACCESSOR_REQUEST, TOKEN_LOOKUP};
use super::{
    ACCESSOR_PREFIX, Batch, Call, PARENT_PREFIX, REVOKED, Route, Session, Token, Tokens,
    VaultError, cubbyhole, find, find_named, lease, name_of, present_salt, salted, zeroized_json,
};
use crate::clock;
use crate::logical::{Body, Response, Schema, bad};
use crate::vault::storage::{Committed, bounded_count, keys_below};
use crate::vault::{Result, internal, invites_retry};

/// How many tokens change in one transaction, if they are small.
const TOGETHER: usize = 256;
const TRIES: usize = 8;

/// Why a token is revoked.
#[derive(Clone, Copy, PartialEq)]
enum Cause {
    Request,
    /// Its lease is due, unless it has been renewed since.
    Expiry,
    /// The ancestor's lease stays due until its descendants are deleted, so their leases
    /// need not be rewritten.
    Ancestor,
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("revoke-self")
            .write(
                "token-revoke-self",
                "Revoke the calling token and its descendants.",
            )
            .run(revoke_self),
        Route::new("revoke")
            .write("token-revoke", "Revoke a token and its descendants.")
            .takes(TOKEN_LOOKUP)
            .run(revoke_named),
        Route::new("revoke-orphan")
            .write(
                "token-revoke-orphan",
                "Revoke a token and orphan its children.",
            )
            .takes(TOKEN_LOOKUP)
            .run(revoke_and_orphan),
        Route::new("revoke-accessor")
            .write("token-revoke-accessor", "Revoke a token by accessor.")
            .takes(ACCESSOR_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(revoke_by_accessor),
        Route::new("tidy")
            .write("token-tidy", "Delete leftovers of revoked tokens.")
            .responds(202, Body::Data(Schema::NO_DATA))
            .run(async |call| Ok(call.tokens().begin_tidying())),
    ]
}

impl Tokens {
    async fn revoke_token(&self, caller: &Token, token: Token) -> Result<Response> {
        if token.entry.is_batch() {
            return bad("batch tokens cannot be revoked");
        }
        let is_own = token.name == caller.name;
        let names = [token.name.to_string()];
        let _claim = self.expiry.claim(&names);
        let marked = self.mark_all(&names, Cause::Request).await?;
        match self.end_marked(marked).await {
            // A retry on another node would be denied, because the caller's token is revoked.
            Err(error) if is_own && invites_retry(&error) => Err(VaultError::Internal(format!(
                "the token is revoked; the next active node will revoke its child tokens: {error}"
            ))),
            ended => ended.map(|()| Response::default()),
        }
    }

    /// Revokes these tokens and their descendants. `if_due` spares tokens that have been renewed.
    pub(crate) async fn revoke_trees(&self, names: Vec<String>, if_due: bool) -> Result<()> {
        let _claim = self.expiry.claim(&names);
        let cause = if if_due {
            Cause::Expiry
        } else {
            Cause::Request
        };
        let marked = self.mark_all(&names, cause).await?;
        self.end_marked(marked).await
    }

    /// Marks the descendants of these marked tokens, then deletes all of them.
    async fn end_marked(&self, mut level: Vec<String>) -> Result<()> {
        let mut seen: BTreeSet<String> = level.iter().cloned().collect();
        let mut ended = Vec::new();
        while !level.is_empty() {
            // This view includes the marks, so its lists of children are complete.
            let session = self.storage.session().await?;
            let mut children = Vec::new();
            for name in &level {
                let prefix = format!("{PARENT_PREFIX}{name}/");
                let made = session.reader.list(&prefix).await?.into_iter();
                children.extend(made.filter(|child| seen.insert(child.clone())));
                tokio::task::consume_budget().await;
            }
            drop(session);
            ended.append(&mut level);
            level = self.mark_all(&children, Cause::Ancestor).await?;
        }
        ended.reverse();
        let mut rest = ended.as_slice();
        while !rest.is_empty() {
            let count = self.remove(&rest[..rest.len().min(TOGETHER)]).await?;
            rest = &rest[count..];
        }
        Ok(())
    }

    async fn mark_all(&self, names: &[String], cause: Cause) -> Result<Vec<String>> {
        let mut marked = Vec::new();
        let mut rest = names;
        while !rest.is_empty() {
            let some = &rest[..rest.len().min(TOGETHER)];
            let (count, mut now_marked) = self.mark(some, cause).await?;
            marked.append(&mut now_marked);
            rest = &rest[count..];
        }
        Ok(marked)
    }

    /// Returns how many of `names` were processed, and which of those are being revoked.
    async fn mark(&self, names: &[String], cause: Cause) -> Result<(usize, Vec<String>)> {
        let _turns = self.use_locks.all().await;
        for _ in 0..TRIES {
            let session = self.storage.session().await?;
            let mut batch = session.batch();
            batch.begin_removal();
            let (mut count, mut marked) = (0, Vec::new());
            for name in names {
                if batch.is_large() {
                    break;
                }
                count += 1;
                if let Some(token) = find_named(&session, name).await? {
                    let (is_marked, if_due) =
                        (token.entry.num_uses == REVOKED, cause == Cause::Expiry);
                    // A token that was orphaned meanwhile is found only by its own lease.
                    if cause == Cause::Ancestor && !token.entry.parent.as_str().is_empty() {
                        if !is_marked {
                            put_mark(&mut batch, &token);
                        }
                    } else if if_due && !is_marked && self.has_time_left(&session, &token).await? {
                        continue;
                    } else {
                        if !is_marked {
                            put_mark(&mut batch, &token);
                        }
                        // A concurrent renewal prevents an expiry, but not a requested revocation:
                        // otherwise a client that renews constantly could not be stopped.
                        lease::put_ended(&session, &mut batch, &token, if_due).await?;
                    }
                }
                marked.push(name.clone());
            }
            if batch.is_empty() || self.storage.commit(batch).await? == Committed::Applied {
                return Ok((count, marked));
            }
        }
        changed_too_often()
    }

    async fn has_time_left(&self, session: &Session, token: &Token) -> Result<bool> {
        let lifetime = lease::lifetime(session, token).await?;
        Ok(lifetime.is_some_and(|lifetime| lifetime.lasts(clock::now())))
    }

    /// Deletes the entries of marked tokens. Returns how many of `names` were processed.
    async fn remove(&self, names: &[String]) -> Result<usize> {
        for _ in 0..TRIES {
            let session = self.storage.session().await?;
            let mut batch = session.batch();
            batch.begin_removal();
            let mut count = 0;
            for name in names {
                if batch.is_large() {
                    break;
                }
                count += 1;
                let found = find_named(&session, name).await?;
                // A restore has brought back any token that is not marked.
                let ended = found.filter(|token| token.entry.num_uses == REVOKED);
                let Some(token) = ended else { continue };
                self.empty_cubbyhole(&session, &token).await?;
                self.secrets.end_leases_of(&session, &token).await?;
                put_removal(&session, &mut batch, &token).await?;
                // Delete leftover links to children that no longer exist.
                let made = format!("{PARENT_PREFIX}{name}/");
                for child in session.reader.list(&made).await? {
                    batch.delete(&format!("{made}{child}"));
                }
            }
            if batch.is_empty() || self.storage.commit(batch).await? == Committed::Applied {
                return Ok(count);
            }
        }
        changed_too_often()
    }

    async fn empty_cubbyhole(&self, session: &Session, token: &Token) -> Result<()> {
        let keys = keys_below(session, cubbyhole::prefix(session, token).await?).await?;
        let mut rest = keys.as_slice();
        while !rest.is_empty() {
            let (some, later) = rest.split_at(bounded_count(rest));
            rest = later;
            let mut batch = session.batch();
            batch.begin_removal();
            batch.expect(&token.id_path(), token.stored.as_deref());
            some.iter().for_each(|key| batch.delete(key));
            self.storage.commit(batch).await?;
        }
        Ok(())
    }

    /// Orphans the token's current children, but not those that it creates later.
    async fn set_children_free(&self, name: &str) -> Result<()> {
        let prefix = format!("{PARENT_PREFIX}{name}/");
        let session = self.storage.session().await?;
        let children = session.reader.list(&prefix).await?;
        drop(session);
        let mut rest = children.as_slice();
        while !rest.is_empty() {
            let some = &rest[..rest.len().min(TOGETHER)];
            rest = &rest[self.set_free(&prefix, some).await?..];
        }
        Ok(())
    }

    async fn set_free(&self, prefix: &str, names: &[String]) -> Result<usize> {
        let _turns = self.use_locks.all().await;
        for _ in 0..TRIES {
            let session = self.storage.session().await?;
            let mut batch = session.batch();
            batch.begin_removal();
            let mut count = 0;
            for name in names {
                if batch.is_large() {
                    break;
                }
                count += 1;
                if let Some(token) = find_named(&session, name).await? {
                    // An interrupted revocation finds a marked token through its parent, so
                    // keep that link.
                    if token.entry.num_uses == REVOKED {
                        continue;
                    }
                    let entry = token.entry.orphaned(&session).await?;
                    batch.expect(&token.id_path(), token.stored.as_deref());
                    batch.put(&token.id_path(), &entry.to_json());
                }
                batch.delete(&format!("{prefix}{name}"));
            }
            if batch.is_empty() || self.storage.commit(batch).await? == Committed::Applied {
                return Ok(count);
            }
        }
        changed_too_often()
    }
}

/// The token is rejected once `batch` is applied.
pub(super) fn put_mark(batch: &mut Batch<'_>, token: &Token) {
    let entry = &token.entry;
    let mark = Mark {
        kind: entry.kind,
        id: entry.id.as_str(),
        accessor: &entry.accessor,
        parent: entry.parent.as_str(),
        path: &entry.path,
        num_uses: REVOKED,
        creation_time: entry.creation_time,
        namespace_id: &entry.namespace_id,
        cubbyhole_id: &entry.cubbyhole_id,
    };
    token.fence(batch);
    batch.put(&token.id_path(), &zeroized_json(&mark));
}

/// The fields of a token entry that name its other entries.
#[derive(Serialize)]
struct Mark<'a> {
    #[serde(rename = "type")]
    kind: u8,
    id: &'a str,
    accessor: &'a str,
    parent: &'a str,
    path: &'a str,
    num_uses: i64,
    creation_time: i64,
    namespace_id: &'a str,
    cubbyhole_id: &'a str,
}

/// The token in the body, even if it is refused here: another server may accept it.
async fn named(call: &Call) -> Result<Option<Token>> {
    let asked = Zeroizing::new(call.fields().text("token")?);
    if asked.is_empty() {
        return bad("missing token ID");
    }
    find(&call.session, &asked).await
}

async fn revoke_self(call: Call) -> Result<Response> {
    let token = call.token()?;
    call.tokens().revoke_token(token, token.clone()).await
}

async fn revoke_named(call: Call) -> Result<Response> {
    match named(&call).await? {
        Some(token) => call.tokens().revoke_token(call.token()?, token).await,
        None => Ok(Response::default()),
    }
}

async fn revoke_and_orphan(call: Call) -> Result<Response> {
    // As in OpenBao, a missing sudo capability is a 400 here.
    let (tokens, caller) = (call.tokens(), call.token()?);
    if !tokens
        .has_sudo(&call.session, caller, &call.request)
        .await?
    {
        return bad("root or sudo privileges required to revoke and orphan");
    }
    let Some(token) = named(&call).await? else {
        return bad("token to revoke not found");
    };
    if !token.entry.is_batch() {
        tokens.set_children_free(&token.name).await?;
    }
    tokens.revoke_token(caller, token).await
}

async fn revoke_by_accessor(call: Call) -> Result<Response> {
    let found = call.tokens().token_of_accessor(&call);
    match found.await? {
        Some(token) => call.tokens().revoke_token(call.token()?, token).await,
        None => Ok(Response {
            warnings: vec!["No token found with this accessor".to_owned()],
            ..Response::default()
        }),
    }
}

/// Deletes all entries of a token except its cubbyhole.
pub(crate) async fn put_removal(
    session: &Session,
    batch: &mut Batch<'_>,
    token: &Token,
) -> Result<()> {
    let salt = present_salt(session).await?;
    let entry = &token.entry;
    batch.expect(&token.id_path(), token.stored.as_deref());
    batch.delete(&token.id_path());
    batch.delete(&format!("{LEASES}{}", token.lease_id()));
    let accessor = salted(&salt, &entry.accessor);
    batch.delete(&format!("{ACCESSOR_PREFIX}{accessor}"));
    if !entry.parent.as_str().is_empty() {
        let parent = name_of(&salt, entry.parent.as_str());
        batch.delete(&format!("{PARENT_PREFIX}{parent}/{}", token.name));
    }
    Ok(())
}

fn changed_too_often<T>() -> Result<T> {
    internal("tokens changed too often while they were revoked: try again")
}

pub(crate) fn is_due(expires: Option<SystemTime>, now: SystemTime) -> bool {
    expires.is_some_and(|end| end < now)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::vault::Method;
    use crate::vault::tests::unsealed;

    // `revoke` lists a child, `revoke-orphan` frees it, and `revoke` marks it. If the leader
    // changes then, only the child's own lease can lead to its descendants.
    #[tokio::test]
    async fn descendant_that_was_orphaned_meanwhile_gets_a_due_lease() {
        let node = unsealed().await;
        let body = json!({"policies": ["default"], "no_parent": true, "ttl": "1h"});
        let created = node.call(Method::Update, "auth/token/create", Some(body));
        let auth = created.await.unwrap().auth.unwrap();
        let vault = &node.vault;
        let session = vault.storage.session().await.unwrap();
        let token = find(&session, auth["client_token"].as_str().unwrap());
        let token = token.await.unwrap().unwrap();
        let names = [token.name.to_string()];
        vault.tokens.mark(&names, Cause::Ancestor).await.unwrap();
        let session = vault.storage.session().await.unwrap();
        assert!(!vault.tokens.has_time_left(&session, &token).await.unwrap());
    }
}
