//! What storage holds and Holdfast does not serve, typically after restoring a snapshot
//! of Vault or OpenBao. It is kept unchanged, and reported so that nothing stops silently.

use std::sync::Arc;

use serde::Serialize;

use crate::logical::{Backend, REPORTED_FOLDERS};
use crate::vault::controls::audit::stored_devices;
use crate::vault::controls::quotas::lease_count::LeaseQuotas;
use crate::vault::identity::IdentityStore;
use crate::vault::mounts::unserved::{described, namespaces};
use crate::vault::mounts::{MountStorage, MountTable};
use crate::vault::policies::unenforceable_policies;
use crate::vault::storage::Session;
use crate::vault::{Result, VaultError};

/// Storage folders in which every name is one item: prefix, kind and effect.
const FOLDERS: [(&str, &str, &str); 3] = [
    ("sys/config/", "system configuration", "not applied"),
    ("sys/ui/", "UI configuration", "not applied"),
    ("core/plugin-catalog/", "external plugin", "not run"),
];

/// Folders of `sys/` that are served, are reported under their own kind, or hold statistics.
const KNOWN: [&str; 9] = [
    "password_policy/",
    "quotas/",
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
pub(crate) struct Unsupported {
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
pub(crate) fn is_read_by_report(key: &str) -> bool {
    match key.split_once('/') {
        Some(("core", _)) => true,
        Some(("sys", rest)) => !["token/", "expire/", "counters/"]
            .iter()
            .any(|bulk| rest.starts_with(bulk)),
        Some(("logical", rest)) if rest.ends_with("/wrapinfo") => true,
        Some(("logical" | "auth", rest)) => rest.split('/').nth(1).is_some_and(|folder| {
            folder == "packer" || folder.starts_with("oidc_") || REPORTED_FOLDERS.contains(&folder)
        }),
        _ => false,
    }
}

/// Everything in `session` that is not served. An unreadable entry ends the list with
/// an item that names it.
pub(crate) async fn report(session: &Session) -> Result<Vec<Unsupported>> {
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

async fn collect(session: &Session, items: &mut Vec<Unsupported>) -> Result<()> {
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
        } else if !mount.is_served() {
            let effect = match mount.table.is_auth() {
                true => "logins and renewals fail",
                false => "requests fail and its leases are not revoked",
            };
            add(&described(mount), &mount.api_path(), effect);
        } else if let Some(report) = mount.backend().and_then(Backend::report) {
            let session = Session::new(Arc::clone(&session.reader), Arc::clone(&session.unsealed));
            for (path, effect) in report(MountStorage::of(Arc::new(session), mount)).await? {
                add(
                    &format!("{} entry", mount.kind()),
                    &(mount.api_path() + &path),
                    &effect,
                );
            }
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
) -> Result<()> {
    for device in stored_devices(session).await? {
        if let Err(reason) = device.validate(true) {
            add(
                "audit device",
                &device.path,
                &format!("accepts no record: {reason}"),
            );
        }
    }
    let quotas = LeaseQuotas::load(session).await?;
    for quota in quotas.all().filter(|quota| quota.max_leases == 0) {
        let effect =
            "its limit is unreadable, so it refuses every token: write it again or delete it";
        add("lease-count quota", &quota.name, effect);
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

pub(crate) async fn log(session: &Session) -> Result<()> {
    for Unsupported { kind, name, effect } in report(session).await? {
        tracing::warn!(kind, name, effect, "stored feature is not supported");
    }
    Ok(())
}
