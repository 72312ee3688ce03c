//! The mounts that the server itself serves: `sys/`, `auth/token/` and `cubbyhole/`.
//! Each subject declares its routes beside their handlers.

pub(super) mod cubbyhole;
mod documentation;
mod endpoints;
pub(super) mod sys_paths;
pub(super) mod tools;
pub(super) mod wrapping;

use std::sync::LazyLock;

use crate::logical::{Handler, Reply, VaultError};
use crate::physical::RaftRole;
use crate::vault::backup::{auto_snapshots, loaded_snapshot};
use crate::vault::cluster::{autopilot_paths, join_leader, member_paths, raft_paths};
use crate::vault::leases::lease_paths;
use crate::vault::lifecycle::{key_rotation, new_shares, root_generation, rotation_paths};
use crate::vault::mounts::{mount_paths, remount};
use crate::vault::pipeline::{Call, Route, locked_users};
use crate::vault::{policies, replication, tokens};
pub(super) use documentation::help;
pub use endpoints::Endpoint;

static SYSTEM: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let schedules = auto_snapshots::routes()
        .into_iter()
        .map(|route| route.around(with_raft_storage));
    let raft = [
        raft_paths::routes(),
        member_paths::routes(),
        autopilot_paths::routes(),
        join_leader::routes(),
        loaded_snapshot::routes(),
        schedules.collect(),
    ];
    let others = [
        endpoints::routes(),
        documentation::routes(),
        sys_paths::routes(),
        mount_paths::secrets_routes(),
        mount_paths::auth_routes(),
        remount::routes(),
        policies::routes(),
        policies::capability_routes(),
        lease_paths::routes(),
        wrapping::routes(),
        tools::routes(),
        crate::vault::controls::routes(),
        locked_users::routes(),
        key_rotation::routes(),
        rotation_paths::routes(),
        new_shares::routes(),
        root_generation::routes(),
        replication::routes(),
    ];
    let raft = raft
        .into_iter()
        .flatten()
        .map(|route| route.around(with_raft));
    others.into_iter().flatten().chain(raft).collect()
});
static TOKEN: LazyLock<Vec<Route>> = LazyLock::new(tokens::routes);
static CUBBYHOLE: LazyLock<Vec<Route>> = LazyLock::new(cubbyhole::routes);

/// The routes of the server's own mount of type `kind`.
pub(super) fn routes_of(kind: &str) -> Option<&'static [Route]> {
    match kind {
        "system" => Some(&SYSTEM),
        "identity" => Some(&crate::vault::identity::ROUTES),
        "token" => Some(&TOKEN),
        "cubbyhole" => Some(&CUBBYHOLE),
        _ => None,
    }
}

async fn with_raft(call: Call, handler: Handler<Call>) -> Result<Reply, VaultError> {
    match call.vault.backend.raft_role() {
        RaftRole::None => Err(VaultError::UnsupportedPath),
        _ => handler(call).await,
    }
}

async fn with_raft_storage(call: Call, handler: Handler<Call>) -> Result<Reply, VaultError> {
    call.vault.needs_raft_storage()?;
    handler(call).await
}
