//! `sys/storage/raft/…`: the membership, the peer keyring and the last restore.

use serde_json::{Value, json};

use super::{Members, Route};
use crate::logical::{Body, Schema, Secondary, data};
use crate::vault::call::OPERATION_REQUEST;
use crate::vault::{Response, Result, VaultError, object};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/configuration")
            .on_secondary(Secondary::WriteOnly)
            .read("raft-read-configuration", "Read the committed membership.")
            .returns(RAFT_CONFIGURATION)
            .run(async |call| call.owner.configuration().await)
            .write(
                "raft-read-dr-configuration",
                "Read the membership of a DR secondary.",
            )
            .takes(OPERATION_REQUEST)
            .returns(RAFT_CONFIGURATION)
            .responds(405, Body::ERRORS)
            .run(async |call| match call.fields().has("dr_operation_token") {
                true => call.owner.configuration().await,
                false => Err(VaultError::UnsupportedOperation),
            }),
        Route::new("storage/raft/keyring")
            .on_active()
            .read(
                "raft-read-keyring",
                "List the TLS keys of the cluster port.",
            )
            .returns(PEER_KEYRING)
            .run(async |call| call.owner.keyring_status(&call.session).await),
        Route::new("storage/raft/keyring/rotate")
            .write("raft-rotate-keyring", "Rotate the cluster port's TLS key.")
            .run(async |call| call.owner.rotate_keyring(&call.session).await),
    ]
}

impl Members {
    async fn configuration(&self) -> Result<Response> {
        if self.storage.is_ha_only() && !self.backend.is_member() {
            let reason = "raft storage is not initialized".to_owned();
            return Err(crate::physical::PhysicalError::Refused { reason }.into());
        }
        let (index, servers) = self.storage.membership()?.committed_servers().await?;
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

const RAFT_CONFIGURATION: Schema =
    Schema::new("RaftConfiguration", "config  RaftServers!").with(&[RAFT_SERVERS]);
const PEER_KEYRING: Schema = Schema::new(
    "PeerKeyring",
    "phase            string!    settled, or during a rotation offered and then taken_over.
     active_key_id    string!    The key that members present.
     keys             [object]!  Each key's id and created_time.
     rotation_period  integer!   Seconds between rotations.
     waiting_for      [string]!  Members that do not have the keys yet.",
);
const RAFT_SERVERS: Schema = Schema::new(
    "RaftServers",
    "index    integer!       The log index of this membership.
     servers  [RaftServer]!  The members.",
)
.with(&[RAFT_SERVER]);
const RAFT_SERVER: Schema = Schema::new(
    "RaftServer",
    "node_id           string!   Its name.
     address           string!   Its cluster address.
     leader            boolean!  Whether it leads.
     protocol_version  string!   Always 3, for Vault's clients.
     voter             boolean!  Whether it votes.",
);
