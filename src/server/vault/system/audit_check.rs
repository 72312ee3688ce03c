//! `sys/import/audit-check`: whether this node could use another cluster's audit devices.

use serde_json::json;

use crate::logical::{Access, Method, Request, Schema, bad, data, object};
use crate::vault::controls::audit::check;
use crate::vault::storage::Storage;
use crate::vault::tokens::{Call, Route};
use crate::vault::{AuditDevice, Response, Result, VaultError};

/// A forced restore enables any device, whatever `unsafe_allow_api_audit_creation` says. Whoever
/// may write here therefore learns nothing new from the check.
const RESTORE: &str = "sys/storage/raft/snapshot-force";

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("import/audit-check")
            .access(Access::Sudo)
            .on_any_node()
            .about_this_node()
            .write(
                "import-check-audit-devices",
                "Check whether this node could use a snapshot's audit devices.",
            )
            .takes(REQUEST)
            .returns(RESPONSE)
            .run(check_devices),
    ]
}

async fn check_devices(call: Call) -> Result<Response> {
    let granted = call.owner.acl.capabilities(RESTORE);
    if !granted.iter().any(|it| ["root", "update"].contains(it)) {
        return Err(VaultError::PermissionDenied);
    }
    checked(&call.storage, &call.request).await
}

pub(crate) fn is_asked(request: &Request) -> bool {
    request.path == "sys/import/audit-check" && request.method == Method::Update
}

/// It checks no permission.
pub(crate) async fn checked(storage: &Storage, request: &Request) -> Result<Response> {
    let given = request.body.as_ref().and_then(|it| it.get("devices"));
    let Some(Ok(stored)) = given
        .cloned()
        .map(serde_json::from_value::<Vec<AuditDevice>>)
    else {
        return bad("devices must be a list of audit devices, as sys/audit shows them");
    };
    let devices = check(stored, &storage.settings().audit).await?;
    let node_id = storage.backend().node_id();
    Ok(data(object(
        json!({"node_id": node_id, "devices": devices}),
    )))
}

const REQUEST: Schema = Schema::new(
    "AuditCheckRequest",
    "devices  [object]!  Each with path, type and options.",
);
const RESPONSE: Schema = Schema::new(
    "AuditCheck",
    "node_id  string!  The node that checked.
     devices  object!  By path, why each would accept no record, or null. It includes the node's stanzas.",
);
