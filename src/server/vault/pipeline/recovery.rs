//! Reads and recovers secrets from the loaded snapshot, under the current tokens and mounts. The
//! data prefix identifies a mount, so a newer one at the same path is empty in the snapshot.

use std::sync::Arc;

use super::routing::Target;
use super::{Call, Route};
use crate::logical::{Reply, Storage as _, bad};
use crate::vault::mounts::{MountStorage, note};
use crate::vault::storage::Session;
use crate::vault::{Method, Request, Response, Result};

/// The snapshot id of a read or list.
pub(super) const READ_FROM: &str = "read_snapshot_id";
/// The snapshot id of a recovery. `http` copies the client's header into this parameter.
pub(super) const RECOVER_FROM: &str = "recover_snapshot_id";
/// The secret's path in the snapshot, if it differs.
const SOURCE: &str = "recover_source_path";

/// Whether the request must be served from a snapshot rather than the live state.
pub(super) fn is_about_snapshot(request: &Request) -> bool {
    request.method == Method::Recover || snapshot_id(request).is_some()
}

/// Reads and lists also accept the recovery header.
pub(super) fn snapshot_id(request: &Request) -> Option<&str> {
    let recovered_from = parameter(request, RECOVER_FROM);
    match request.method {
        Method::Recover => recovered_from,
        _ => parameter(request, READ_FROM).or(recovered_from),
    }
}

fn parameter<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    let text = request.query.get(name)?;
    Some(text.as_str()).filter(|text| !text.is_empty())
}

/// Serves a request that names a snapshot, on a recoverable route.
pub(super) async fn serve_from_snapshot(mut call: Call, route: &Route) -> Result<Reply> {
    let Some(id) = snapshot_id(&call.request) else {
        return bad("X-Vault-Recover-Snapshot-Id must name a loaded snapshot");
    };
    let snapshot = call.owner.pipeline.owners.backups.loaded(id)?;
    match call.request.method {
        method @ (Method::Read | Method::List) => {
            call.session = snapshot;
            route.handler(method)?(call).await
        }
        Method::Recover => recover(&call, route, snapshot).await,
        _ => bad("a loaded snapshot is read only"),
    }
}

async fn recover(call: &Call, route: &Route, snapshot: Arc<Session>) -> Result<Reply> {
    let path = parameter(&call.request, SOURCE).unwrap_or(&call.request.path);
    let path = path.trim_start_matches('/');
    let source = Target::find(&call.session, path).await?;
    let ends = [&source, &call.owner.target];
    let [from, to] = ends.map(|end| Some(end.mount.as_ref()?.entry.data_prefix()));
    let Some(prefix) = from.filter(|from| Some(from) == to.as_ref()) else {
        return bad("a secret can only be recovered within its mount");
    };
    if let Some((recover, mount)) = route.recover.zip(source.mount.as_ref()) {
        // The ACL checked the source as it was sent, so no other spelling may name a secret.
        let matched = source.matched.as_ref().filter(|matched| {
            matched.route.pattern == route.pattern
                && *matched.canonical == path[source.prefix.len()..]
        });
        let Some(params) = matched.and_then(|matched| matched.params.clone()) else {
            return bad("the source must be a secret's data path, without empty segments");
        };
        let storage = call.mount_storage()?;
        let from = call.context(MountStorage::of(snapshot, &mount.entry), params)?;
        let to = call.context(
            storage.clone(),
            call.owner.target.route(&call.request.path)?.1,
        )?;
        return call.commit(&storage, recover(to, from).await?).await;
    }
    let keys = ends.map(|end| {
        end.storage_key()
            .filter(|key| !key.is_empty() && !key.ends_with('/'))
    });
    let [Some(from), Some(to)] = keys else {
        return bad("only a secret can be recovered, not a folder");
    };
    let Some(value) = snapshot.value(&format!("{prefix}{from}")).await? else {
        return bad(
            "the snapshot holds no such secret; a mount created after the snapshot is a \
             different mount, even at the same path",
        );
    };
    let storage = call.mount_storage()?;
    storage.put(&to, &value);
    if let Some([kind, ..]) = call.mount()?.entry.backend().map(note::event_types_of) {
        (call.context(storage.clone(), call.params.clone())?).publish(kind, &to, "");
    }
    call.commit(&storage, Response::default()).await
}
