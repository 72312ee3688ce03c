//! What storage holds and Holdfast does not serve, typically after restoring a snapshot
//! of Vault or OpenBao. It is kept unchanged, and reported so that nothing stops silently.

use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::Serialize;
use serde_json::{Map, Value};

use crate::vault::controls::audit::stored_devices;
use crate::vault::identity::IdentityStore;
use crate::vault::mounts::{MountEntry, MountTable};
use crate::vault::pipeline::routes_of;
use crate::vault::policies::unenforceable_policies;
use crate::vault::storage::{Session, malformed};
use crate::vault::{Vault, VaultError, text_field};

const POLL: Duration = Duration::from_millis(500);
const NAMESPACES: &str = "core/namespaces/";

/// Storage folders in which every name is one item: prefix, kind and effect.
const FOLDERS: [(&str, &str, &str); 5] = [
    (
        "sys/quotas/lease-count/",
        "lease-count quota",
        "not enforced",
    ),
    ("sys/password_policy/", "password policy", "not used"),
    ("sys/config/", "system configuration", "not applied"),
    ("sys/ui/", "UI configuration", "not applied"),
    ("core/plugin-catalog/", "external plugin", "not run"),
];

/// Folders of `sys/` that are served, are reported under their own kind, or hold statistics.
const KNOWN: [&str; 7] = [
    "audited-headers-config/",
    "token/",
    "expire/",
    "policy/",
    "login-mfa/",
    "counters/",
    "billing/",
];

/// One stored thing that is not served.
#[derive(Debug, Serialize)]
pub(in crate::vault) struct Unsupported {
    kind: String,
    name: String,
    effect: String,
}

impl Unsupported {
    fn new(kind: &str, name: &str, effect: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
            effect: effect.to_owned(),
        }
    }
}

/// Whether [`report`] may read the entry at `key`.
pub(in crate::vault) fn is_read_by_report(key: &str) -> bool {
    match key.split_once('/') {
        Some(("core", _)) => true,
        Some(("sys", rest)) => !["token/", "expire/", "counters/"]
            .iter()
            .any(|bulk| rest.starts_with(bulk)),
        Some(("logical", rest)) if rest.ends_with("/wrapinfo") => true,
        Some(("logical", rest)) => rest
            .split('/')
            .nth(1)
            .is_some_and(|folder| folder == "packer" || folder.starts_with("oidc_")),
        _ => false,
    }
}

/// Everything in `session` that is not served. An unreadable entry ends the list with
/// an item that names it.
pub(in crate::vault) async fn report(session: &Session) -> Result<Vec<Unsupported>, VaultError> {
    let mut items = Vec::new();
    match collect(session, &mut items).await {
        Err(VaultError::Internal(error)) => items.push(Unsupported::new(
            "unreadable entry",
            &error,
            "this list is incomplete",
        )),
        collected => collected?,
    }
    Ok(items)
}

async fn collect(session: &Session, items: &mut Vec<Unsupported>) -> Result<(), VaultError> {
    let mut add =
        |kind: &str, name: &str, effect: &str| items.push(Unsupported::new(kind, name, effect));
    let table = MountTable::read(session).await?;
    for mount in table.all().map(|mount| &mount.entry) {
        if mount.kind() == "identity" {
            for folder in ["oidc_tokens/roles/", "oidc_provider/client/"] {
                for name in session
                    .reader
                    .list(&format!("{}{folder}", mount.data_prefix()))
                    .await?
                {
                    add(
                        "OIDC role or client",
                        &name,
                        "no identity tokens are issued",
                    );
                }
            }
        } else if routes_of(mount).is_none() {
            let effect = match mount.table.is_auth() {
                true => "logins and renewals fail",
                false => "requests fail and its leases are not revoked",
            };
            add(&described(mount), &mount.api_path(), effect);
        }
    }
    collect_settings(session, &table, &mut add).await?;
    for (prefix, kind, effect) in FOLDERS {
        for name in session.reader.list(prefix).await? {
            if (prefix, name.as_str()) != ("sys/config/", "cors") {
                add(kind, &name, effect);
            }
        }
    }
    for name in session.reader.list("sys/").await? {
        let path = format!("sys/{name}");
        if !KNOWN.contains(&name.as_str())
            && !FOLDERS.iter().any(|(prefix, ..)| prefix.starts_with(&path))
        {
            add("system data", &path, "not used");
        }
    }
    for path in namespaces(session).await? {
        add("namespace", &path, "requests and tokens are refused");
    }
    for (name, reason) in unenforceable_policies(session).await? {
        add("policy", &name, &reason);
    }
    let identities = IdentityStore::read(session).await?;
    for name in identities.enforcement_names() {
        add(
            "login MFA enforcement",
            name,
            "the logins that it covers are refused",
        );
    }
    Ok(())
}

/// Unsupported options of features that are otherwise served.
async fn collect_settings(
    session: &Session,
    table: &MountTable,
    add: &mut impl FnMut(&str, &str, &str),
) -> Result<(), VaultError> {
    for device in stored_devices(session).await? {
        if let Err(reason) = device.validate(true) {
            add(
                "audit device",
                &device.path,
                &format!("accepts no record: {reason}"),
            );
        }
    }
    // Storage does not record a wrapping token's format, so any pending one may be a JWT.
    if let Some(mount) = table.at("cubbyhole/")
        && session.stored("core/wrapping/jwtkey").await?.is_some()
    {
        let prefix = mount.entry.data_prefix();
        for folder in session.reader.list(&prefix).await? {
            if session
                .stored(&format!("{prefix}{folder}wrapinfo"))
                .await?
                .is_some()
            {
                add(
                    "wrapping token format",
                    "jwt",
                    "pending responses that were wrapped as a JWT, if any, cannot be unwrapped",
                );
                break;
            }
        }
    }
    Ok(())
}

/// The paths of the stored top-level namespaces.
pub(in crate::vault) async fn namespaces(session: &Session) -> Result<Vec<String>, VaultError> {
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
pub(in crate::vault) fn refusal(mount: &MountEntry) -> VaultError {
    VaultError::BadRequest(format!(
        "Holdfast does not support the {} at {:?}; its data is kept",
        described(mount),
        mount.api_path()
    ))
}

/// Whether clients call `path` of such a mount without a token.
pub(in crate::vault) fn is_public(mount: &MountEntry, path: &str) -> bool {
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

fn described(mount: &MountEntry) -> String {
    match mount.kind() {
        kind if mount.table.is_auth() => format!("{kind} auth method"),
        kind => format!("{kind} secrets engine"),
    }
}

/// After each unseal and restore, logs the report and converts Vault's mount tables.
pub(in crate::vault) async fn watch(vault: Weak<Vault>) {
    let (mut keys, mut epoch, mut is_legacy) = (Weak::new(), 0, false);
    loop {
        tokio::time::sleep(POLL).await;
        let Some(vault) = vault.upgrade() else { return };
        let Some(held) = vault.unsealed.load().as_ref().map(Arc::downgrade) else {
            // A sealed node keeps no audit key and no open device.
            vault.controls.newest.store(None);
            continue;
        };
        let is_new = !held.ptr_eq(&keys) || epoch != vault.backend.local().restore_epoch();
        if !(is_new || is_legacy && vault.serves_clients()) {
            continue;
        }
        let inspected = async {
            let session = vault.session().await?;
            if is_new {
                for Unsupported { kind, name, effect } in report(&session).await? {
                    tracing::warn!(kind, name, effect, "stored feature is not supported");
                }
                (keys, epoch) = (held, session.reader.restore_epoch());
            }
            is_legacy = MountTable::read(&session).await?.is_legacy;
            match is_legacy && vault.serves_clients() {
                true => vault.convert_legacy_tables(&session).await,
                false => Ok(()),
            }
        };
        if let Err(error) = inspected.await {
            tracing::debug!(%error, "failed to inspect storage; will retry");
        }
    }
}
