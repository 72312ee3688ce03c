//! Mounts and namespaces that storage holds and Holdfast does not serve.

use serde_json::{Map, Value};

use super::MountEntry;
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

/// Whether clients call `path` of such a mount without a token.
pub(crate) fn is_public(mount: &MountEntry, path: &str) -> bool {
    let public: &[&str] = match mount.kind() {
        _ if mount.table.is_auth() => &["login", "oidc"],
        "pki" => &["ca", "ca_chain", "cert", "crl", "issuer", "ocsp", "acme"],
        "ssh" => &["public_key", "verify"],
        _ => &[],
    };
    path.split('/')
        .next()
        .is_some_and(|first| public.contains(&first))
}

pub(crate) fn described(mount: &MountEntry) -> String {
    match mount.kind() {
        kind if mount.table.is_auth() => format!("{kind} auth method"),
        kind => format!("{kind} secrets engine"),
    }
}
