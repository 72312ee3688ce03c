//! `sys/storage/raft/…` behind a token: who takes part, and who answers for
//! which path.

use serde_json::{Value, json};

use super::router::data;
use super::storage::Session;
use super::sys_paths::only;
use super::{Method, Request, Response, Vault, VaultError, lock, object, unsupported};
use crate::physical::{MemberWish, RaftRole};

/// What only the active node can answer, reads included: it alone knows how
/// the others are doing, and it alone restores.
pub(super) const ACTIVE_ONLY: [&str; 5] = [
    "sys/storage/raft/autopilot/",
    "sys/storage/raft/keyring",
    "sys/storage/raft/restore/",
    "sys/storage/raft/snapshot-auto/",
    "sys/storage/raft/snapshot-load",
];

impl Vault {
    /// `None` asks for another try.
    pub(super) async fn raft_path(
        &self,
        session: &Session,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        if self.backend.raft_role() == RaftRole::None {
            return Err(VaultError::UnsupportedPath);
        }
        if let Some(rest) = path.strip_prefix("autopilot/") {
            return self.autopilot_path(session, rest, request).await;
        }
        if let Some(rest) = path.strip_prefix("snapshot-auto/") {
            return self.auto_snapshot_path(session, rest, request).await;
        }
        if let Some(id) = path.strip_prefix("snapshot-load/") {
            return self.loaded_snapshot(id, request).map(Some);
        }
        let wish = match path {
            "snapshot-load" => return self.loaded_snapshot("", request).map(Some),
            "configuration" => {
                only(request, Method::Read)?;
                return self.configuration().await.map(Some);
            }
            // What `http` does not stream.
            "snapshot" | "snapshot-force" => return Err(VaultError::UnsupportedOperation),
            "restore/status" => {
                only(request, Method::Read)?;
                let mut status = self.restore_status();
                // A client polls while a restore runs; the list would describe the old state.
                if lock(&self.restore_trace).is_under_way() {
                    return Ok(Some(data(status)));
                }
                status.insert(
                    "unsupported".to_owned(),
                    json!(unsupported::report(session).await?),
                );
                return Ok(Some(data(status)));
            }
            "keyring" => {
                only(request, Method::Read)?;
                return self.keyring_status(session).await.map(Some);
            }
            "keyring/rotate" => {
                only(request, Method::Update)?;
                return self.rotate_keyring(session).await;
            }
            "transfer-leader" => {
                return self.transfer_leader(request).await.map(Some);
            }
            "remove-peer" => MemberWish::Remove,
            "promote" => MemberWish::Promote,
            "demote" => MemberWish::Demote,
            _ => return Err(VaultError::UnsupportedPath),
        };
        self.change_member(wish, request).await.map(Some)
    }

    async fn configuration(&self) -> Result<Response, VaultError> {
        let (index, servers) = self.backend.committed_servers().await?;
        let servers: Vec<Value> = servers
            .iter()
            .map(|server| {
                json!({
                    "node_id": server.node_id,
                    "address": server.address,
                    "leader": server.leader,
                    "protocol_version": "3",
                    "voter": server.voter,
                })
            })
            .collect();
        let config = json!({"config": {"servers": servers, "index": index}});
        Ok(data(object(config)))
    }
}
