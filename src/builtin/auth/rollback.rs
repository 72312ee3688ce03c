//! The users, roles and configurations that would admit a client again after a restore.
//!
//! A changed entry is kept whole. A merge could give the snapshot's policies to clients that only
//! the present entry admits.

use serde_json::{Map, Value};

use crate::logical::{Rollback, VaultError};
use crate::stored::is_zero;

pub(super) const ROLE: &str = "auth role";
/// The fields that say what a login gets, in lowercase and without `token_`. All others may decide
/// who can log in.
const GRANTS: [&str; 9] = [
    "explicit_max_ttl",
    "max_ttl",
    "maxttl",
    "no_default_policy",
    "num_uses",
    "period",
    "policies",
    "ttl",
    "type",
];

/// For a method with a `config`, whose roles are stored in `folder` and served at `route`.
pub(super) async fn compare_roles(
    mut rollback: Rollback,
    folder: &str,
    route: &str,
) -> Result<Rollback, VaultError> {
    compare_entry(&mut rollback, "auth configuration", "config", "config").await?;
    compare_folder(rollback, ROLE, (folder, route)).await
}

pub(super) async fn compare_folder(
    mut rollback: Rollback,
    kind: &'static str,
    (folder, route): (&str, &str),
) -> Result<Rollback, VaultError> {
    for name in rollback.restored.list(folder).await? {
        let (key, path) = (format!("{folder}{name}"), format!("{route}{name}"));
        compare_entry(&mut rollback, kind, &key, &path).await?;
    }
    Ok(rollback)
}

/// Returns whether the snapshot's entry at `key` is deleted, or replaced by the live one.
pub(super) async fn compare_entry(
    rollback: &mut Rollback,
    kind: &'static str,
    key: &str,
    path: &str,
) -> Result<bool, VaultError> {
    let Some(then) = rollback.restored.get(key).await? else {
        return Ok(false);
    };
    match rollback.live.get(key).await? {
        Some(now) if now == then || admit_the_same(&then, &now) => return Ok(false),
        Some(_) => {
            let effect = "its earlier credentials or restrictions apply again";
            rollback.undoes(kind, path, effect);
            rollback.kept.push(key.to_owned());
        }
        None => {
            rollback.undoes(kind, path, "it was deleted, and admits logins again");
            rollback.restored.delete(key);
        }
    }
    Ok(true)
}

fn admit_the_same(then: &[u8], now: &[u8]) -> bool {
    let conditions = |json| {
        let mut fields: Map<String, Value> = serde_json::from_slice(json).ok()?;
        // Vault and Holdfast store different unset fields.
        fields.retain(|name, value| {
            let name = name.trim_start_matches("token_").to_lowercase();
            !is_zero(value) && !GRANTS.contains(&name.as_str())
        });
        Some(fields)
    };
    conditions(then).is_some_and(|then| Some(then) == conditions(now))
}
