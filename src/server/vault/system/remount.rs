//! `sys/remount`: moves a mount. Its data is stored under its UUID, so only one table entry changes
//! and the move is complete before the response. Vault and OpenBao move asynchronously, and their
//! clients poll the status on any node, so storage keeps the latest moves.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::mount_paths::{PROTECTED, is_sound};
use crate::logical::{Access, Fields, Schema, bad, data, data_twice};
use crate::vault::controls::quotas;
use crate::vault::mounts::legacy_tables::convert_legacy_tables;
use crate::vault::mounts::{MountTable, note};
use crate::vault::storage::{Committed, Session};
use crate::vault::tokens::{Call, Route};
use crate::vault::{Response, Result, VaultError, object, uuid};

/// The latest moves, newest first.
const MOVES: &str = "core/remounts";
const MOVES_MAX: usize = 100;

/// The token auth method cannot be moved.
const TOKENS: &str = "auth/token/";
const AUTH: &str = "auth/";

#[derive(Serialize, Deserialize)]
struct Move {
    id: String,
    source: String,
    target: String,
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("remount")
            .access(Access::Sudo)
            .write("remount", "Move a mount to another path.")
            .takes(REMOUNT_REQUEST)
            .returns(REMOUNTED)
            .run(async |call| remount(&call).await),
        Route::new("remount/status/{migration_id}")
            .read("remount-status", "Read one of the last hundred moves.")
            .returns(REMOUNT_STATUS)
            .run(async |call| status(&call.session, call.param("migration_id")).await),
    ]
}

async fn remount(call: &Call) -> Result<Option<Response>> {
    let (storage, session, request) = (&call.storage, &call.session, &call.request);
    let fields = Fields::of(request.body.as_ref());
    let (source, target) = ends(&fields.text("from")?, &fields.text("to")?)?;
    let table = MountTable::read(session).await?;
    if table.is_legacy {
        return convert_legacy_tables(storage, session).await.map(|()| None);
    }
    let Some(mount) = table.at(&source).filter(|mount| !mount.entry.is_tainted()) else {
        return bad(format!("no matching mount at {source:?}"));
    };
    if let Some(taken) = table.conflict(&target) {
        return bad(format!("path already in use at {:?}", taken.api_path()));
    }
    // Revoke before the move too, in case this node stops before it revokes afterwards.
    call.tokens().revoke_leases_below(session, &source).await?;
    let stored = session.stored(MOVES).await?;
    let mut moves: VecDeque<Move> = session.json(MOVES).await?.unwrap_or_default();
    moves.truncate(MOVES_MAX - 1);
    let id = uuid();
    moves.push_front(Move {
        id: id.clone(),
        source,
        target: target.clone(),
    });
    let path = target.strip_prefix(AUTH).unwrap_or(&target);
    let moved = mount.entry.clone().with("path", json!(path));
    let mut batch = session.batch();
    table.fence(session, &mut batch, &mount.storage_path)?;
    quotas::follow_mount(session, &mut batch, &mount.entry.api_path(), Some(&target)).await?;
    batch.expect(&mount.storage_path, Some(&mount.stored));
    batch.put(&mount.storage_path, &moved.to_json());
    batch.expect(MOVES, stored.as_deref());
    let json = serde_json::to_vec(&moves).expect("plain fields always encode");
    batch.put(MOVES, &json);
    note::reset(session, &mut batch, &mount.entry, Some(&target));
    match storage.commit_queued(batch).await? {
        Committed::Conflict => Ok(None),
        Committed::Applied => {
            let source = &moves[0].source;
            tracing::info!(from = source, to = target, "a mount was moved");
            let mut response = data_twice(object(json!({"migration_id": id})));
            // Like Vault and OpenBao, revoke these tokens: their path identifies their auth method.
            if let Err(error) = revoke_again(call, source).await {
                response.warnings.push(format!(
                    "the mount was moved, but tokens or leases created during the move may still be \
                     valid: {error}; revoke them with sys/leases/revoke-prefix/{source}, which also \
                     drops the database accounts of all leases below that path"
                ));
            }
            Ok(Some(response))
        }
    }
}

async fn revoke_again(call: &Call, source: &str) -> Result<()> {
    let session = call.storage.session().await?;
    call.tokens()
        .revoke_leases_below(&session, source)
        .await
        .map(drop)
}

/// The paths from which mounts have moved to `path`, directly or not.
pub(super) async fn former_paths(session: &Session, path: &str) -> Result<Vec<String>> {
    let moves: Vec<Move> = session.json(MOVES).await?.unwrap_or_default();
    let mut paths = vec![path.to_owned()];
    for moved in moves {
        if paths.contains(&moved.target) && !paths.contains(&moved.source) {
            paths.push(moved.source);
        }
    }
    Ok(paths.split_off(1))
}

async fn status(session: &Session, id: &str) -> Result<Response> {
    let moves: Vec<Move> = session.json(MOVES).await?.unwrap_or_default();
    let found = moves.into_iter().find(|moved| moved.id == id);
    let Move { source, target, .. } = found.ok_or(VaultError::NotFound)?;
    Ok(data(object(json!({
        "migration_id": id,
        "migration_info": {"source_mount": source, "target_mount": target, "status": "success"},
    }))))
}

/// Validates the source and target, and returns each with one trailing slash.
fn ends(from: &str, to: &str) -> Result<(String, String)> {
    if from.is_empty() || to.is_empty() {
        return bad("both 'from' and 'to' path must be specified as a string");
    }
    for (name, path) in [("from", from), ("to", to)] {
        if path.starts_with(' ') || path.ends_with(' ') {
            return bad(format!("'{name}' path cannot contain trailing whitespace"));
        }
    }
    let sanitized = |path: &str| format!("{}/", path.trim_matches('/'));
    let (source, target) = (sanitized(from), sanitized(to));
    if !is_sound(&target) {
        let parts = target.split('/').filter(|part| !matches!(*part, "" | "."));
        let cleaned: Vec<&str> = parts.collect();
        return bad(format!(
            "invalid destination mount: path '{target}' does not match cleaned path '{}/'",
            cleaned.join("/")
        ));
    }
    let is_protected = |path: &str| PROTECTED.iter().any(|taken| path.starts_with(taken));
    if source.starts_with(AUTH) {
        if !target.starts_with(AUTH) || target == AUTH {
            return bad(format!(
                "cannot remount auth mount to non-auth mount {target:?}"
            ));
        }
        if source.starts_with(TOKENS) {
            return bad(format!("cannot remount {source:?}"));
        }
        if target.starts_with(TOKENS) {
            return bad(format!("cannot remount to destination {target:?}"));
        }
    } else if is_protected(&source) {
        return bad(format!("cannot remount {source:?}"));
    } else if is_protected(&target) {
        return bad(format!("cannot remount to destination {target}"));
    }
    Ok((source, target))
}

const REMOUNT_REQUEST: Schema = Schema::new(
    "RemountRequest",
    "from  string!  The mount's path.
     to    string!  Its new path.",
);
const REMOUNTED: Schema = Schema::new(
    "Remounted",
    "migration_id  string!  Identifies the move in sys/remount/status.",
);
const REMOUNT_STATUS: Schema = Schema::new(
    "RemountStatus",
    "migration_id    string!
     migration_info  object!  source_mount, target_mount, and status: success.",
);

#[cfg(test)]
mod tests {
    use super::*;

    // As a real OpenBao 2.7.2 refuses them.
    #[test]
    fn refusals_are_a_real_servers() {
        let missing = "both 'from' and 'to' path must be specified as a string";
        for (from, to, expected) in [
            ("", "a", missing),
            ("a", "", missing),
            ("sys", "a", "cannot remount \"sys/\""),
            ("a", "sys/x", "cannot remount to destination sys/x/"),
            ("a", "auth/x", "cannot remount to destination auth/x/"),
            (
                "auth/up",
                "a",
                "cannot remount auth mount to non-auth mount \"a/\"",
            ),
            ("auth/token", "auth/a", "cannot remount \"auth/token/\""),
            (
                "auth/up",
                "auth/token",
                "cannot remount to destination \"auth/token/\"",
            ),
            ("a ", "b", "'from' path cannot contain trailing whitespace"),
            ("a", "b ", "'to' path cannot contain trailing whitespace"),
            (
                "a",
                "b//c",
                "invalid destination mount: path 'b//c/' does not match cleaned path 'b/c/'",
            ),
        ] {
            assert_eq!(ends(from, to).unwrap_err().to_string(), expected);
        }
        let moved = ends("a/", "/b/c").unwrap();
        assert_eq!(moved, ("a/".to_owned(), "b/c/".to_owned()));
    }
}
