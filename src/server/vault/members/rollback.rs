//! `sys/storage/raft/rollback`: reports that an HA-only cluster's database lost acknowledged
//! writes, and lets an operator accept that.

use serde_json::json;

use super::{Call, Route};
use crate::logical::{Access, Schema, bad, data};
use crate::physical::parts::History;
use crate::vault::{Response, Result, object, rfc3339};

/// The prefix of both routes. They must work while the cluster refuses linearizable reads.
pub(crate) const PATH: &str = "sys/storage/raft/rollback";

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/rollback")
            .on_active()
            .read(
                "raft-read-rollback",
                "Read whether the database has lost acknowledged writes.",
            )
            .returns(ROLLBACK)
            .run(async |call| {
                let rollback = history(&call)?.rollback().await?;
                Ok(data(object(json!({
                    "lost_at": rollback.lost_at.map(rfc3339),
                    "stopped_at": rollback.stopped_at.map(rfc3339),
                }))))
            }),
        Route::new("storage/raft/rollback/acknowledge")
            .access(Access::Sudo)
            .write(
                "raft-acknowledge-rollback",
                "Accept that the database has lost acknowledged writes.",
            )
            .run(async |call| {
                history(&call)?.acknowledge_rollback().await?;
                tracing::warn!("an operator acknowledged the database's rollback");
                Ok(Response::default())
            }),
    ]
}

fn history(call: &Call) -> Result<&dyn History> {
    let history = call.storage.backend().history();
    history.map_or_else(
        || bad("only a database in HA-only mode can be rolled back"),
        Ok,
    )
}

const ROLLBACK: Schema = Schema::new(
    "Rollback",
    "lost_at     string?!  When the cluster went on without acknowledged writes.
     stopped_at  string?!  Since when it waits for an operator instead.",
);
