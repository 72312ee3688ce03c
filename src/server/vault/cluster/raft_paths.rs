//! `sys/storage/raft/…`: the membership, the peer keyring and the last restore.

use serde_json::{Value, json};

use crate::logical::{Body, Schema, Secondary, data};
use crate::vault::backup::unsupported;
use crate::vault::pipeline::{Call, Route};
use crate::vault::replication::OPERATION_REQUEST;
use crate::vault::{Response, Vault, VaultError, lock, object};

pub(in crate::vault) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/configuration")
            .on_secondary(Secondary::WriteOnly)
            .read("raft-read-configuration", "Read the committed membership.")
            .returns(RAFT_CONFIGURATION)
            .run(async |call| call.vault.configuration().await)
            .write("raft-read-dr-configuration", "Read it on a DR secondary.")
            .takes(OPERATION_REQUEST)
            .returns(RAFT_CONFIGURATION)
            .responds(405, Body::ERRORS)
            .run(async |call| match call.fields().has("dr_operation_token") {
                true => call.vault.configuration().await,
                false => Err(VaultError::UnsupportedOperation),
            }),
        Route::new("storage/raft/restore/status")
            .on_active()
            .read(
                "raft-read-restore-status",
                "Read the last restore's status.",
            )
            .returns(RESTORE_STATUS)
            .run(restore_status),
        Route::new("storage/raft/keyring")
            .on_active()
            .read(
                "raft-read-keyring",
                "List the TLS keys of the cluster port.",
            )
            .returns(PEER_KEYRING)
            .run(async |call| call.vault.keyring_status(&call.session).await),
        Route::new("storage/raft/keyring/rotate")
            .write("raft-rotate-keyring", "Rotate the cluster port's TLS key.")
            .run(async |call| call.vault.rotate_keyring(&call.session).await),
    ]
}

impl Vault {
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

async fn restore_status(call: Call) -> Result<Response, VaultError> {
    let mut status = call.vault.restore_status();
    // During a restore, the list would describe the old state.
    if !lock(&call.vault.restore_trace).is_under_way() {
        status.insert(
            "unsupported".to_owned(),
            json!(unsupported::report(&call.session).await?),
        );
    }
    Ok(data(status))
}

const RAFT_CONFIGURATION: Schema =
    Schema::new("RaftConfiguration", "config  RaftServers!").with(&[RAFT_SERVERS]);
const PEER_KEYRING: Schema = Schema::new(
    "PeerKeyring",
    "phase            string!
     active_key_id    string!
     keys             [object]!  id and created_time.
     rotation_period  integer!   Seconds.
     waiting_for      [string]!  Members that do not have the keys yet.",
);
const RESTORE_STATUS: Schema = Schema::new(
    "RestoreStatus",
    "node_id      string!   The active node.
     phase        string!   none, verifying, restoring, done or failed.
     bytes_done   integer!  Bytes of the archive read in this phase.
     bytes_total  integer!  Bytes to read in this phase.
     force        boolean!
     founds       boolean!  The archive bootstrapped a new cluster.
     unsupported  [object]  Stored features that are not served: kind, name and effect.
     begun        time?!
     ended        time?!
     error        string?!",
);
const RAFT_SERVERS: Schema = Schema::new(
    "RaftServers",
    "index    integer!
     servers  [RaftServer]!",
)
.with(&[RAFT_SERVER]);
const RAFT_SERVER: Schema = Schema::new(
    "RaftServer",
    "node_id           string!
     address           string!
     leader            boolean!
     protocol_version  string!
     voter             boolean!",
);
