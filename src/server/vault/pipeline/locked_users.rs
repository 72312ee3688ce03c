//! `sys/locked-users`: lists and lifts lockouts.

use std::collections::BTreeSet;

use serde_json::json;

use super::{Call, Route};
use crate::logical::{Schema, data, object};
use crate::vault::mounts::MountTable;
use crate::vault::storage::keys_below;
use crate::vault::{Response, Result, VaultError};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new("locked-users")
            .read("locked-users-list", "List the users who are locked out.")
            .query("mount_accessor  string  List only this auth method's users.")
            .returns(LOCKED_USERS)
            .run(list),
        Route::new("locked-users/{mount_accessor}/unlock/{*alias_identifier}")
            .write("locked-users-unlock", "Unlock a user.")
            .run(unlock),
    ]
}

async fn list(call: Call) -> Result<Response> {
    let wanted = call
        .request
        .query
        .get("mount_accessor")
        .filter(|wanted| !wanted.is_empty());
    let table = MountTable::read(&call.session).await?;
    let (mut mounts, mut total) = (Vec::new(), 0);
    for mount in table.auths().collect::<Vec<_>>() {
        if wanted.is_some_and(|wanted| wanted != mount.entry.accessor()) {
            continue;
        }
        let mut names = BTreeSet::new();
        for folder in mount.entry.lockout_folders() {
            for key in keys_below(&call.session, folder.clone()).await? {
                let name = &key[folder.len()..];
                let pipeline = &call.owner.pipeline;
                match pipeline.refuse_locked_out(&call.session, mount, name).await {
                    Err(VaultError::PermissionDenied) => names.extend([name.to_owned()]),
                    expired => expired?,
                }
            }
        }
        total += names.len();
        if !names.is_empty() {
            mounts.push(json!({
                "mount_accessor": mount.entry.accessor(),
                "counts": names.len(),
                "alias_identifiers": names,
            }));
        }
    }
    let root = json!({
        "namespace_id": "root",
        "namespace_path": "",
        "counts": total,
        "mount_accessors": mounts,
    });
    let namespaces = Vec::from_iter((0 < total).then_some(root));
    Ok(data(object(
        json!({"total": total, "by_namespace": namespaces}),
    )))
}

async fn unlock(call: Call) -> Result<()> {
    let table = MountTable::read(&call.session).await?;
    let mount = table
        .auths()
        .find(|mount| mount.entry.accessor() == call.param("mount_accessor"));
    let pipeline = &call.owner.pipeline;
    match (mount, call.param("alias_identifier")) {
        (_, "") => Err(VaultError::UnsupportedPath),
        (Some(mount), name) => pipeline.forget_failures(&call.session, mount, name).await,
        (None, _) => Ok(()),
    }
}

const LOCKED_USERS: Schema = Schema::new(
    "LockedUsers",
    "total         integer!
     by_namespace  [object]!",
);
