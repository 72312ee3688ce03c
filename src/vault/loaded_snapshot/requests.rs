//! Secrets out of the loaded snapshot. A request means what it means without a
//! snapshot: the same token, and the mounts there are now. Where a mount keeps
//! its data tells whether it is the one that the snapshot knows; another at the
//! same path has nothing there.

use crate::vault::mounts::MountTable;
use crate::vault::policies::Permit;
use crate::vault::storage::Session;
use crate::vault::unseal::bad;
use crate::vault::{Method, Request, Response, Vault, VaultError};

/// Of reads and lists.
const READ_FROM: &str = "read_snapshot_id";
/// Of recoveries. `http` puts the headers that clients send here, too.
const RECOVER_FROM: &str = "recover_snapshot_id";
/// Where the secret was, if elsewhere.
const SOURCE: &str = "recover_source_path";

/// Whether a request may not be answered from the state.
pub(in crate::vault) fn is_about_snapshot(request: &Request) -> bool {
    request.method == Method::Recover || snapshot_id(request).is_some()
}

/// Clients may name what they read from in the header of recoveries, too.
fn snapshot_id(request: &Request) -> Option<&str> {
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

impl Vault {
    /// A request that names a snapshot; `None` asks for another try.
    pub(in crate::vault) async fn answer_from_snapshot(
        &self,
        session: &Session,
        permit: &Permit,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        let Some(id) = snapshot_id(request) else {
            return bad("X-Vault-Recover-Snapshot-Id must name a loaded snapshot");
        };
        let table = MountTable::read(session).await?;
        let routed = table.route(&request.path);
        let Some((mount, path)) = routed.filter(|(mount, _)| mount.entry.is_kv_version_1()) else {
            return bad(
                "only secrets of the key/value engine, version 1, are in a loaded snapshot",
            );
        };
        let snapshot = self.loaded_snapshot.ready(id)?;
        match request.method {
            Method::Read | Method::List => {
                self.kv_version_1((&snapshot, permit), mount, path, request)
                    .await
            }
            Method::Recover => {
                let source = match parameter(request, SOURCE) {
                    None => path,
                    Some(source) => match table.route(source.trim_start_matches('/')) {
                        Some((other, source)) if other.entry.uuid() == mount.entry.uuid() => source,
                        _ => return bad("a secret is recovered within its mount only"),
                    },
                };
                self.kv_recover((session, permit), mount, path, (&snapshot, source))
                    .await
            }
            Method::Update | Method::Delete | Method::Patch | Method::Help => {
                bad("a loaded snapshot is read only")
            }
        }
    }
}
