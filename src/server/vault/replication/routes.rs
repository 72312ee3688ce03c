//! `sys/replication/…`. Operation tokens are generated in `seal::root_generation`.

use serde_json::json;

use super::access::delete_operation_token;
use super::promotion::promote;
use super::status::{merkle_check, status};
use super::{Call, Route, roles};
use crate::logical::{Access, Body, Handler, Reply, Schema, Secondary, bad, data, object};
use crate::vault::Result;
use crate::vault::call::{OPERATION_REQUEST, require_secondary};

pub(crate) fn routes() -> Vec<Route> {
    let statuses = [
        Route::new("replication/status")
            .on_secondary(Secondary::Served)
            .access(Access::Unauthenticated)
            .read("replication-read-status", "Read the replication status.")
            .returns(ALL_STATUS)
            .run(async |call| {
                let dr = status(&call).await?;
                Ok(data(object(match dr["mode"] == "disabled" {
                    true => json!({"dr": dr, "performance": dr, "mode": "disabled"}),
                    false => json!({"dr": dr, "performance": {"mode": "disabled"}}),
                })))
            }),
        Route::new("replication/dr/status")
            .on_secondary(Secondary::Served)
            .access(Access::Unauthenticated)
            .read("dr-read-status", "Read the DR replication status.")
            .returns(STATUS)
            .run(async |call| status(&call).await.map(data)),
    ];
    let secondary = on_secondary().into_iter().map(|route| {
        route
            .on_secondary(Secondary::Served)
            .around(require_secondary)
    });
    let changes = with_token()
        .into_iter()
        .chain(secondary)
        .map(|route| route.around(check_change));
    changes.chain(statuses).collect()
}

async fn check_change(call: Call, handler: Handler<Call>) -> Result<Reply> {
    if call.storage.backend().log().is_none() {
        return bad("DR replication requires raft storage");
    }
    if call.request.wrap_ttl.is_some() {
        // Wrapping is a write, which the new role might refuse after the change.
        return bad("replication responses cannot be wrapped");
    }
    handler(call).await
}

fn with_token() -> Vec<Route> {
    vec![
        Route::new("replication/dr/primary/enable")
            .write("dr-primary-enable", "Make this cluster a DR primary.")
            .takes(PRIMARY_REQUEST)
            .returns(Schema::NO_DATA)
            .run(roles::enable_primary),
        Route::new("replication/dr/primary/secondary-token")
            .access(Access::Sudo)
            .write("dr-primary-create-token", "Create an activation token.")
            .takes(TOKEN_REQUEST)
            .responds(200, Body::Json(Schema::OBJECT))
            .run(roles::secondary_token),
        Route::new("replication/dr/primary/revoke-secondary")
            .write("dr-primary-revoke-secondary", "Revoke a secondary.")
            .takes(Schema::new(
                "DrRevokeRequest",
                "id  string!  The secondary's name.",
            ))
            .run(roles::revoke_secondary),
        Route::new("replication/dr/primary/demote")
            .write("dr-primary-demote", "Make this primary a secondary.")
            .returns(Schema::NO_DATA)
            .run(roles::demote),
        Route::new("replication/dr/primary/disable")
            .write("dr-primary-disable", "Disable replication.")
            .returns(Schema::NO_DATA)
            .run(roles::disable_primary),
        Route::new("replication/dr/secondary/generate-public-key")
            .on_secondary(Secondary::Served)
            .write("dr-secondary-public-key", "Get a key to bind a token to.")
            .returns(Schema::new("DrPublicKey", "secondary_public_key  string!"))
            .run(roles::generate_public_key),
        Route::new("replication/dr/secondary/enable")
            .write("dr-secondary-enable", "Replace all data with a primary's.")
            .takes(SECONDARY_REQUEST)
            .returns(Schema::NO_DATA)
            .run(roles::enable_secondary),
    ]
}

fn on_secondary() -> Vec<Route> {
    vec![
        Route::new("replication/dr/secondary/promote")
            .write("dr-secondary-promote", "Make this secondary the primary.")
            .takes(PROMOTE_REQUEST)
            .returns(PROMOTION)
            .run(promote),
        Route::new("replication/dr/secondary/update-primary")
            .write("dr-secondary-update-primary", "Follow another primary.")
            .takes(UPDATE_REQUEST)
            .returns(Schema::NO_DATA)
            .run(roles::update_primary),
        Route::new("replication/dr/secondary/disable")
            .write(
                "dr-secondary-disable",
                "Disable replication and serve clients.",
            )
            .takes(OPERATION_REQUEST)
            .returns(Schema::NO_DATA)
            .run(roles::disable),
        Route::new("replication/dr/secondary/operation-token/delete")
            .write("dr-secondary-delete-token", "Revoke an operation token.")
            .takes(OPERATION_REQUEST)
            .run(delete_operation_token),
        Route::new("replication/dr/secondary/reindex")
            .write("dr-secondary-reindex", "Fetch a full copy of the primary.")
            .takes(OPERATION_REQUEST)
            .returns(Schema::NO_DATA)
            .run(roles::reindex),
        Route::new("replication/dr/secondary/merkle-check")
            .write("dr-secondary-check", "Verify the data against its digest.")
            .takes(OPERATION_REQUEST)
            .returns(Schema::new("DrCheck", "merkle_corruption_report  object!"))
            .run(merkle_check),
    ]
}

const PRIMARY_REQUEST: Schema = Schema::new(
    "DrPrimaryRequest",
    "primary_cluster_addr  string  Where secondaries connect; by default, to any member.",
);
const TOKEN_REQUEST: Schema = Schema::new(
    "DrTokenRequest",
    "id                    string!   A unique name for the secondary.
     ttl                   duration  30 minutes by default.
     secondary_public_key  string    Makes the token usable by that cluster only.",
);
const SECONDARY_REQUEST: Schema = Schema::new(
    "DrSecondaryRequest",
    "token             string!  The activation token.
     primary_api_addr  string   Unused: activation goes to the cluster port.
     ca_file           string   Unused: the token pins the primary's certificate.
     ca_path           string   Unused.",
);
const UPDATE_REQUEST: Schema = Schema::new(
    "DrUpdateRequest",
    "dr_operation_token    string    Authorizes the request on a DR secondary.
     token                 string    An activation token; empty to forget the primary.
     update_primary_addrs  [string]  Other cluster addresses of the same primary.",
);
const PROMOTE_REQUEST: Schema = Schema::new(
    "DrPromoteRequest",
    "dr_operation_token    string   Authorizes the request on a DR secondary.
     primary_cluster_addr  string   Where secondaries connect; by default, to any member.
     force                 boolean  Promote even though writes may be lost.",
);
const PROMOTION: Schema = Schema::new(
    "DrPromotion",
    "last_remote_wal  integer!  The old primary's last index that this cluster holds.
     lossless         boolean!  The old primary was demoted there, and agreed.
     epoch            integer!",
);
const ALL_STATUS: Schema = Schema::new(
    "ReplicationStatus",
    "dr           DrStatus!
     performance  object!
     mode         string     Present only while replication is disabled.",
)
.with(&[STATUS]);
const STATUS: Schema = Schema::new(
    "DrStatus",
    "mode                         string!   disabled, primary, bootstrapping or secondary.
     state                        string    running, idle, connecting, merkle-sync, stream-wals or halted.
     cluster_id                   string
     epoch                        integer   1 plus the number of promotions.
     merkle_root                  string    Digest of the replicated entries.
     corrupted_merkle_tree        boolean
     ssct_generation_counter      integer
     last_reindex_epoch           string
     last_corruption_check_epoch  string
     primary_cluster_addr         string
     last_wal                     integer
     last_dr_wal                  integer
     known_secondaries            [string]
     secondaries                  [object]
     successor                    string    The secondary that has taken over from this cluster.
     connection_state             string
     secondary_id                 string
     known_primary_cluster_addrs  [string]
     primaries                    [object]
     last_remote_wal              integer
     last_start                   string
     last_error                   string
     primary_demoted              boolean   The primary was demoted at last_remote_wal.
     primary_has_snapshot_schedule  boolean  Schedules are not replicated, so write one after a promotion.
     full_copies                  integer
     digest_mismatches            integer",
);
