//! The routes that the server itself serves, each with the owner that its handler may use.

use std::sync::{Arc, LazyLock};

use super::host::hosted;
use super::{Call, Dispatch, Route, documentation, endpoint_routes, locked_users};
use crate::logical::{Handler, Reply};
use crate::vault::backup::{auto_snapshots, loaded_snapshot};
use crate::vault::members::{admission, autopilot_paths, member_paths, raft_paths};
use crate::vault::seal::root_generation::Issuer;
use crate::vault::seal::{
    emergency_unseal, key_rotation, new_shares, root_generation, root_key, seal_proof,
};
use crate::vault::system::{audit_check, mount_paths, remount, sys_paths, tools, usage, versions};
use crate::vault::tokens::{Caller, capabilities, cubbyhole, lease_paths, quotas, wrapping};
use crate::vault::{Result, backup, controls, identity, policies, replication, tokens};

/// Makes a folder's routes ones that the pipeline can run, by lending them their owner.
macro_rules! lend {
    ($field:ident, $($routes:expr),+) => {
        lend!(@ |it: Dispatch| Arc::clone(&it.pipeline.owners.$field), $($routes),+)
    };
    (@ $owner:expr, $($routes:expr),+) => {
        ([$($routes),+].into_iter().flatten())
            .map(|route| route.around(|call: Call, handler| handler(call.map($owner))))
            .collect::<Vec<Route>>()
    };
}

static SYSTEM: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let schedules = lend!(
        backups,
        auto_snapshots::routes(),
        backup::drill::routes(),
        backup::damage::routes(),
        backup::verification::routes()
    )
    .into_iter();
    let schedules = schedules.map(|route| route.around(with_raft_storage));
    let raft = [
        lend!(members, raft_paths::routes(), member_paths::routes()),
        lend!(members, autopilot_paths::routes(), admission::routes()),
        lend!(backups, backup::status::routes(), loaded_snapshot::routes()),
        lend!(members, crate::vault::members::rollback::routes()),
        lend!(backups, backup::due_times::routes()),
        schedules.collect(),
    ];
    let others = [
        endpoint_routes::routes(),
        super::diagnostic_routes::routes(),
        documentation::routes(),
        super::explanation::routes(),
        lend!(@ caller, sys_paths::routes(), mount_paths::secrets_routes()),
        lend!(@ caller, mount_paths::auth_routes(), remount::routes()),
        lend!(@ drop, policies::routes(), policies::passwords::routes()),
        lend!(@ caller, capabilities::routes(), lease_paths::routes()),
        lend!(@ caller, wrapping::routes(), tools::routes()),
        lend!(@ caller, quotas::routes(), usage::routes(), versions::routes()),
        lend!(@ caller, audit_check::routes()),
        lend!(controls, controls::routes()),
        locked_users::routes(),
        lend!(
            seal,
            key_rotation::routes(),
            root_key::routes(),
            seal_proof::routes()
        ),
        lend!(seal, new_shares::routes(), emergency_unseal::routes()),
        lend!(@ issuers, root_generation::routes()),
        lend!(replication, replication::routes()),
    ];
    let raft = raft
        .into_iter()
        .flatten()
        .map(|route| route.around(with_raft));
    others.into_iter().flatten().chain(raft).collect()
});
static IDENTITY: LazyLock<Vec<Route>> = LazyLock::new(|| lend!(@ drop, identity::routes()));
static TOKEN: LazyLock<Vec<Route>> = LazyLock::new(|| lend!(@ caller, tokens::routes()));
static CUBBYHOLE: LazyLock<Vec<Route>> =
    LazyLock::new(|| cubbyhole::routes().into_iter().map(hosted).collect());

/// The routes of the server's own mount of type `kind`.
pub(super) fn of_server(kind: &str) -> Option<&'static [Route]> {
    match kind {
        "system" => Some(&SYSTEM),
        "identity" => Some(&IDENTITY),
        "token" => Some(&TOKEN),
        "cubbyhole" => Some(&CUBBYHOLE),
        _ => None,
    }
}

fn caller(dispatch: Dispatch) -> Caller {
    Caller {
        tokens: Arc::clone(&dispatch.pipeline.owners.tokens),
        token: dispatch.permit.token,
        acl: dispatch.permit.acl,
    }
}

fn issuers(dispatch: Dispatch) -> Issuer {
    let owners = &dispatch.pipeline.owners;
    Issuer {
        seal: owners.seal.clone(),
        operation_tokens: owners.replication.clone(),
        has_token: dispatch.permit.has_preferred_token,
    }
}

async fn with_raft(call: Call, handler: Handler<Call>) -> Result<Reply> {
    call.storage.membership()?;
    handler(call).await
}

async fn with_raft_storage(call: Call, handler: Handler<Call>) -> Result<Reply> {
    call.storage.log()?;
    handler(call).await
}
