//! `sys/storage/raft/restore/status`.

use serde_json::json;

use super::{Call, Route};
use crate::logical::{Schema, data};
use crate::vault::system::unsupported;
use crate::vault::{Response, Result};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/restore/status")
            .on_active()
            .read(
                "raft-read-restore-status",
                "Read the last restore's status.",
            )
            .returns(RESTORE_STATUS)
            .run(restore_status),
    ]
}

async fn restore_status(call: Call) -> Result<Response> {
    let mut status = call.storage.restore_status();
    // During a restore, the list would describe the old state.
    if !call.storage.is_restoring() {
        status.insert(
            "unsupported".to_owned(),
            json!(unsupported::report(&call.session).await?),
        );
    }
    Ok(data(status))
}

const RESTORE_STATUS: Schema = Schema::new(
    "RestoreStatus",
    "node_id      string!    The active node.
     phase        string!    none, verifying, restoring, done or failed.
     bytes_done   integer!   Bytes of the archive read in this phase.
     bytes_total  integer!   Bytes to read in this phase.
     force        boolean!   It used snapshot-force.
     drill        boolean!   It put the cluster in drill mode.
     preserve_revocations  boolean!  It kept ended credentials from working again.
     external     [object]!  What it undid for clients, or acts on outside the cluster: kind, name and effect.
     preserved    [object]!  What preserve_external and preserve_revocations kept instead: kind and name.
     founds       boolean!   The archive bootstrapped a new cluster.
     unsupported  [object]   Stored features that are not served: kind, name and effect.
     begun        time?!     When it began.
     ended        time?!     When it ended.
     error        string?!   Why it failed.",
);
