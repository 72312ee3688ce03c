//! `sys/storage/raft/drill`.

use serde_json::json;

use super::{Call, Route};
use crate::logical::{Access, Schema, Secondary, bad, data};
use crate::vault::storage::outside::{DRILL, MARK};
use crate::vault::{Response, Result, object};

pub(crate) use crate::vault::storage::outside::DRILL_LEVEL as LEVEL;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/drill")
            .access(Access::Sudo)
            .on_secondary(Secondary::WriteOnly)
            .read(
                "raft-read-drill",
                "Read whether the cluster is in drill mode.",
            )
            .returns(STATUS)
            .run(async |call| {
                let enabled = call.storage.refuse_in_drill(&call.session).await.is_err();
                Ok(data(object(json!({"enabled": enabled}))))
            })
            .write("raft-configure-drill", "Begin or end drill mode.")
            .takes(REQUEST)
            .run(configure),
    ]
}

async fn configure(call: Call) -> Result<Option<Response>> {
    let Some(enabled) = call.fields().boolean("enabled")? else {
        return bad("enabled is required");
    };
    call.storage.refuse_on_standby(&call.request)?;
    // A restore carries over the mode that it read when it began.
    call.storage.refuse_during_restore()?;
    let mut batch = call.session.batch();
    match (enabled, call.storage.drill_member()) {
        (true, _) => {
            call.storage.require_level(LEVEL, "drill mode")?;
            batch.put_plain(DRILL, MARK.to_vec());
        }
        (false, Some(id)) => {
            return bad(format!(
                "the storage stanza of {id:?} has drill = true: remove it and restart that node"
            ));
        }
        (false, None) => batch.delete(DRILL),
    }
    batch.begin_removal();
    let response = call.storage.finish(batch, Response::default()).await?;
    Ok(response.inspect(|_| tracing::warn!(enabled, "drill mode was configured")))
}

const STATUS: Schema = Schema::new(
    "DrillStatus",
    "enabled  boolean!  The cluster changes no database, backup destination or other cluster.",
);
const REQUEST: Schema = Schema::new(
    "DrillRequest",
    "enabled             boolean!  Begin drill mode. End it only if the original cluster is gone.
     dr_operation_token  string    Authorizes the request on a DR secondary.",
);
