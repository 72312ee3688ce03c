//! Mounts and namespaces that storage holds and Holdfast does not serve.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::MountEntry;
use crate::builtin::REGISTRY;
use crate::logical::Class;
use crate::vault::storage::{Session, malformed};
use crate::vault::{Result, VaultError, text_field};

const NAMESPACES: &str = "core/namespaces/";

/// The paths of the stored top-level namespaces.
pub(crate) async fn namespaces(session: &Session) -> Result<Vec<String>> {
    let mut paths = Vec::new();
    for name in session.reader.list(NAMESPACES).await? {
        if let Some(json) = session.value(&format!("{NAMESPACES}{name}")).await? {
            let fields: Map<String, Value> =
                serde_json::from_slice(&json).map_err(|_| malformed(NAMESPACES))?;
            paths.push(text_field(&fields, "path").to_owned());
        }
    }
    Ok(paths)
}

/// The error for a request to a mount that is not served.
pub(crate) fn refusal(mount: &MountEntry) -> VaultError {
    VaultError::BadRequest(format!(
        "Holdfast does not support the {} at {:?}; its data is kept",
        described(mount),
        mount.api_path()
    ))
}

/// The error for enabling a type that no backend has.
pub(crate) fn unknown_type(kind: &str, is_auth: bool) -> VaultError {
    let backends = REGISTRY.iter();
    let backends = backends.filter(|it| matches!(it.class, Class::Auth(_)) == is_auth);
    let types: BTreeSet<&str> = backends.flat_map(|it| it.types).copied().collect();
    VaultError::BadRequest(format!(
        "unsupported type {kind:?}: Holdfast supports {}",
        Vec::from_iter(types).join(", ")
    ))
}

/// Whether clients call `path` of such a mount without a token.
pub(crate) fn is_public(mount: &MountEntry, path: &str) -> bool {
    mount.table.is_auth() && matches!(path.split('/').next(), Some("login" | "oidc"))
}

pub(crate) fn described(mount: &MountEntry) -> String {
    match mount.kind() {
        kind if mount.table.is_auth() => format!("{kind} auth method"),
        kind => format!("{kind} secrets engine"),
    }
}
