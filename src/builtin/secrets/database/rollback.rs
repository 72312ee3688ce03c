//! The passwords that a restore would take back, and the databases that a snapshot acts on.

use std::sync::Arc;

use super::config::{self, CONFIGS, Config};
use super::credentials::CLAIMS;
use super::roles::{DYNAMIC, Role, STATIC};
use crate::logical::{Consequence, Databases, External, Rollback, Storage, VaultError};
use crate::stored::{NEVER, Stored as _};

pub(super) const EXTERNAL: External = External {
    compare: |rollback| Box::pin(compare(rollback)),
    databases: Some(Databases {
        list: |storage| Box::pin(list(storage)),
        guess,
    }),
};

const STATIC_PASSWORD: &str = "static password";

async fn compare(mut rollback: Rollback) -> Result<Rollback, VaultError> {
    let mut kept_roles = Vec::new();
    for name in rollback.live.list(STATIC).await? {
        kept_roles.extend(compare_role(&mut rollback, name).await?);
    }
    for name in rollback.restored.list(STATIC).await? {
        take_over_again(&mut rollback, &name).await?;
    }
    for name in rollback.live.list(CONFIGS).await? {
        compare_connection(&mut rollback, &name, &kept_roles).await?;
    }
    // Without its claim, the revocation of an earlier lease would drop a kept lease's account.
    for folder in rollback.live.list(CLAIMS).await? {
        let folder = format!("{CLAIMS}{folder}");
        let names = rollback.live.list(&folder).await?;
        (rollback.kept).extend(names.iter().map(|name| format!("{folder}{name}")));
    }
    Ok(rollback)
}

/// Returns the names of the connection and the role, if the role's password is kept.
async fn compare_role(
    rollback: &mut Rollback,
    name: String,
) -> Result<Option<(String, String)>, VaultError> {
    let Some(live) = Role::find(&*rollback.live, STATIC, &name).await? else {
        return Ok(None);
    };
    let restored = Role::find(&*rollback.restored, STATIC, &name).await?;
    let passwords = |role: &Role| {
        let account = role.static_account.as_ref()?;
        let pending = account.pending.as_ref().map(|it| it.password.clone());
        Some((account.password.clone(), pending))
    };
    let effect = match &restored {
        Some(restored) if passwords(restored) == passwords(&live) => return Ok(None),
        Some(_) => {
            "Holdfast serves an earlier password, which the database refuses, until the next rotation"
        }
        None => "the role is lost, and with it the account's password",
    };
    rollback.undoes(STATIC_PASSWORD, &format!("static-roles/{name}"), effect);
    let (database, path) = (live.db_name.clone(), format!("{STATIC}{name}"));
    let username = |role: &Role| role.static_account.as_ref().map(|it| it.username.clone());
    match restored.filter(|it| it.db_name == database && username(it) == username(&live)) {
        Some(mut merged) => {
            let period = merged.static_account.as_ref().map(|it| it.rotation_period);
            merged.static_account = live.static_account;
            if let Some((account, period)) = merged.static_account.as_mut().zip(period) {
                account.rotation_period = period;
            }
            merged.put(&*rollback.restored, &path);
        }
        None => rollback.kept.push(path),
    }
    Ok(Some((database, name)))
}

/// A role that was deleted since may have been rotated first, so its password is not served.
async fn take_over_again(rollback: &mut Rollback, name: &str) -> Result<(), VaultError> {
    let path = format!("{STATIC}{name}");
    if rollback.live.get(&path).await?.is_none()
        && let Some(mut role) = Role::get(&*rollback.restored, &path).await?
    {
        let account = role.static_account.get_or_insert_default();
        (account.password, account.pending) = (String::new().into(), None);
        NEVER.clone_into(&mut account.last_vault_rotation);
        role.put(&*rollback.restored, &path);
        let name = format!("static-roles/{name}");
        let effect = "the deleted role comes back, with a password that may be outdated";
        rollback.undoes(STATIC_PASSWORD, &name, effect);
        let effect = "the deleted role comes back, and Holdfast rotates its password at once";
        (rollback.side_effects).push(Consequence::new(STATIC_PASSWORD, name, effect));
    }
    Ok(())
}

async fn compare_connection(
    rollback: &mut Rollback,
    name: &str,
    kept_roles: &[(String, String)],
) -> Result<(), VaultError> {
    let (path, live) = (
        config::path(name),
        Config::require(&*rollback.live, name).await?,
    );
    let Some(mut merged) = Config::get(&*rollback.restored, &path).await? else {
        rollback.undoes(
            "root password",
            &path,
            "the connection is lost, and with it its password",
        );
        rollback.kept.push(path);
        return Ok(());
    };
    let mut is_changed = merged.passwords() != live.passwords();
    if is_changed {
        let effect = "Holdfast connects with an earlier password, which the database may refuse";
        rollback.undoes("root password", &path, effect);
        // The password belongs to an account at an address.
        merged.plugin_name.clone_from(&live.plugin_name);
        merged
            .connection_details
            .clone_from(&live.connection_details);
        merged.previous_password.clone_from(&live.previous_password);
        merged.pending.clone_from(&live.pending);
    }
    for (_, role) in kept_roles.iter().filter(|(database, _)| database == name) {
        // The list also governs a dynamic role of that name.
        let is_dynamic = Role::find(&*rollback.restored, DYNAMIC, role)
            .await?
            .is_some();
        if live.check_allows(role).is_ok() && merged.check_allows(role).is_err() && !is_dynamic {
            merged.allowed_roles.push(role.clone());
            is_changed = true;
        }
    }
    if is_changed {
        merged.put(&*rollback.restored, &path);
    }
    Ok(())
}

async fn list(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let mut found = Vec::new();
    for name in storage.list(CONFIGS).await? {
        let config = Config::require(&*storage, &name).await?;
        found.push((
            config::path(&name),
            address(config.detail("connection_url")),
        ));
    }
    Ok(found)
}

/// The hosts and the database of a URL, without the account or any other parameter.
fn address(url: &str) -> String {
    let is_place = |word: &&str| {
        ["host=", "hostaddr=", "port=", "dbname="]
            .iter()
            .any(|it| word.starts_with(it))
    };
    let redacted = config::redacted(url);
    let place = redacted
        .rsplit_once('@')
        .map_or(&*redacted, |(_, place)| place);
    let mut words = place.split(['?', '&', ';', ' ']);
    let first = words.clone().next().filter(|it| !it.contains('='));
    Vec::from_iter(first.into_iter().chain(words.by_ref().filter(is_place))).join(" ")
}

fn guess(keys: &[&str]) -> Vec<String> {
    /// A PKI mount has roles too, and one of these.
    const OF_PKI: [&str; 3] = [
        "config/issuers",
        "config/ca_bundle",
        "config/legacyMigrationBundleLog",
    ];
    let has_roles = keys
        .iter()
        .any(|it| it.starts_with(DYNAMIC) || it.starts_with(STATIC));
    let is_database = has_roles && !keys.iter().any(|it| OF_PKI.contains(it));
    let connections = keys
        .iter()
        .filter(|it| is_database && it.starts_with(CONFIGS));
    connections.map(|it| (*it).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_has_no_credentials() {
        for (url, expected) in [
            (
                "postgres://u:s3cret@db:5432/app?sslmode=require",
                "db:5432/app",
            ),
            ("postgres://db/app?password=s3@cret", "postgres://db/app"),
            ("postgres://u:s3@c?ret@db/app?host=/run", "db/app host=/run"),
            ("u:s3cret@tcp(db:3306)/?tls=true", "tcp(db:3306)/"),
            (
                "host=db port=1 user=u password='s3 host=cret'",
                "host=db port=1",
            ),
        ] {
            assert_eq!(address(url), expected);
        }
    }
}
