//! The `sys/` routes that belong to no other module.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Map, Value, json};

use super::mount_paths::MOUNT;
use super::versions::add_version;
use crate::logical::{Access, Schema, data, data_twice};
use crate::physical::ServerInfo;
use crate::vault::mounts::{MountTable, StoredMount};
use crate::vault::policies::Acl;
use crate::vault::storage::{Session, Storage};
use crate::vault::tokens::{Call, Route};
use crate::vault::{Response, Result, VaultError, as_url, object, rfc3339};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("key-status")
            .read(
                "status-encryption-key",
                "Read the encryption key's term and age.",
            )
            .returns(KEY_STATUS)
            .run(async |call| key_status(&call.session).await),
        Route::new("ha-status")
            .on_active()
            .read("ha-status", "List the nodes.")
            .returns(HIGH_AVAILABILITY)
            .run(async |call| Ok(ha_status(&call.storage))),
        Route::new("internal/ui/resultant-acl")
            .read(
                "internal-ui-read-resultant-acl",
                "Read the token's merged rules.",
            )
            .returns(ACL)
            .run(async |call| Ok(data(call.owner.acl.told()))),
        Route::new("internal/ui/mounts")
            .access(Access::OptionalToken)
            .tolerate_slash()
            .read(
                "internal-ui-list-enabled-visible-mounts",
                "List the mounts that the client may see.",
            )
            .returns(VISIBLE_MOUNTS)
            .run(visible_mounts),
        Route::new("internal/ui/mounts/{*path}")
            .access(Access::AnyToken)
            .read("internal-ui-read-mount-information", "Read a path's mount.")
            .returns(MOUNT)
            .run(visible_mounts),
    ]
}

// Only the active node has a connection with every member.
fn ha_status(storage: &Storage) -> Response {
    let leadership = storage.backend().leadership().borrow().clone();
    let leader = leadership.leader.unwrap_or_default();
    let status = storage.backend().status();
    let (own, membership) = (storage.backend().node_id(), storage.backend().membership());
    let labels = membership.map(|it| it.labels()).unwrap_or_default();
    let node = |server: &ServerInfo| {
        let announced = membership.and_then(|it| it.api_address_of(&server.node_id));
        let api_address = if server.node_id == own {
            storage.options().api_address.as_str()
        } else if server.node_id == leader.node_id {
            leader.api_address.as_str()
        } else {
            announced.as_deref().unwrap_or_default()
        };
        let contact = status.peers.get(&server.node_id);
        let contact = contact.and_then(|(_, milliseconds)| *milliseconds);
        let last_echo = contact
            .and_then(|ms| SystemTime::now().checked_sub(Duration::from_millis(ms)))
            .filter(|_| !server.leader)
            .map(rfc3339);
        let label = labels.get(&server.node_id).cloned().unwrap_or_default();
        let version = &storage.options().version;
        let upgrade_version = Some(label.version_text()).filter(|it| !it.is_empty());
        let mut node = json!({
            "hostname": server.node_id,
            "api_address": api_address,
            "cluster_address": as_url(&server.address),
            "active_node": server.leader,
            "last_echo": last_echo,
            "version": version,
            "upgrade_version": upgrade_version.unwrap_or(version),
        });
        add_version(&mut node, &label);
        node
    };
    let (_, servers) = storage.backend().servers();
    let nodes: Vec<Value> = servers.iter().map(node).collect();
    data_twice(object(json!({"nodes": nodes})))
}

async fn key_status(session: &Session) -> Result<Response> {
    let barrier = &session.unsealed.barrier;
    let mut status = object(json!({
        "term": barrier.keyring().active_term(),
        "install_time": barrier.keyring().active_install_time(),
        "encryptions": session.encryptions().await?,
    }));
    let batch_tokens = barrier.keyring().batch_tokens;
    if 0 < batch_tokens.term_min {
        status.insert(
            "batch_token_term_min".to_owned(),
            batch_tokens.term_min.into(),
        );
    }
    if batch_tokens.is_exposed {
        status.insert("exposed".to_owned(), true.into());
    }
    Ok(data_twice(status))
}

// Returns only mounts that the token can use. The UI calls it, as does every KV command of the CLI.
async fn ui_mounts(session: &Session, acl: &Acl, path: &str) -> Result<Response> {
    let table = MountTable::read(session).await?;
    if path.is_empty() {
        let told = |mounts: Vec<&Arc<StoredMount>>| -> Map<String, Value> {
            let visible = mounts.into_iter().map(|mount| &mount.entry);
            let visible = visible.filter(|entry| acl.reaches(&entry.api_path()));
            visible
                .map(|entry| (entry.path().to_owned(), Value::Object(entry.info())))
                .collect()
        };
        return Ok(data(object(json!({
            "auth": told(table.auths().collect()),
            "secret": told(table.secrets().collect()),
        }))));
    }
    let mount = table.route(path).map(|(mount, _)| &mount.entry);
    let mount = mount.filter(|entry| acl.reaches(&entry.api_path()));
    let entry = mount.ok_or_else(|| VaultError::NotVisible {
        path: format!("{}/", path.trim_end_matches('/')),
    })?;
    let mut info = entry.info();
    info.insert("path".to_owned(), json!(entry.path()));
    Ok(data(info))
}

async fn visible_mounts(call: Call) -> Result<Response> {
    let session = &call.session;
    if call.token().is_ok() {
        return ui_mounts(
            session,
            &call.owner.acl,
            call.param("path").trim_start_matches('/'),
        )
        .await;
    }
    let table = MountTable::read(session).await?;
    let told = |mounts: Vec<&Arc<StoredMount>>| -> Map<String, Value> {
        let entries = mounts.into_iter().map(|mount| &mount.entry);
        let visible = entries.filter(|entry| entry.is_visible_to_strangers());
        let told = visible.map(|entry| {
            let about = json!({
                "type": entry.kind(),
                "description": entry.description(),
                "options": entry.options(),
            });
            (entry.path().to_owned(), about)
        });
        told.collect()
    };
    Ok(data(object(json!({
        "auth": told(table.auths().collect()),
        "secret": told(table.secrets().collect()),
    }))))
}

const KEY_STATUS: Schema = Schema::new(
    "KeyStatus",
    "term          integer!  Of the barrier key in use.
     install_time  time!
     encryptions   integer!
     exposed       boolean   A former DR secondary holds the key. The next rotation revokes all batch tokens.
     batch_token_term_min  integer  Batch tokens of earlier terms are revoked.",
);
const HIGH_AVAILABILITY: Schema = Schema::new("HighAvailability", "nodes  [Node]!").with(&[NODE]);
const VISIBLE_MOUNTS: Schema = Schema::new(
    "VisibleMounts",
    "auth    {object}!
     secret  {object}!",
);
const ACL: Schema = Schema::new(
    "Acl",
    "root         boolean!  The token has the root policy.
     exact_paths  object    Rules by path.
     glob_paths   object    Rules by path prefix.",
);
const NODE: Schema = Schema::new(
    "Node",
    "hostname         string!
     api_address      string!
     cluster_address  string!
     active_node      boolean!
     last_echo        time?!
     version          string!  The OpenBao version whose API is served.
     holdfast_version string   The version that the member runs, once it has connected.
     feature_level    integer
     upgrade_version  string!",
);
