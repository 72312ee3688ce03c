//! The passwords that a restore would take back, and the databases that a snapshot acts on.

use std::sync::Arc;

use super::config::{self, CONFIGS, Config};
use super::credentials::CLAIMS;
use super::roles::{DYNAMIC, Role, STATIC};
use super::undropped::UNDROPPED;
use crate::logical::{Consequence, Databases, External, Rollback, Storage, VaultError, clock};
use crate::stored::{NEVER, Stored as _, is_in_future, parse_time};

pub(super) const EXTERNAL: External = External {
    compare: |rollback| Box::pin(compare(rollback)),
    databases: Some(Databases {
        list: |storage| Box::pin(list(storage)),
        accounts: |storage| Box::pin(accounts(storage)),
        guess,
    }),
};

const ROOT_PASSWORD: &str = "root password";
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
    for name in rollback.restored.list(CONFIGS).await? {
        let path = config::path(&name);
        if rollback.live.get(&path).await?.is_none() {
            let effect = "the deleted connection comes back, with a password that may be outdated";
            (rollback.unavoidable).push(Consequence::new(ROOT_PASSWORD, path, effect));
        }
    }
    // A mount that is newer than the snapshot stays whole.
    if rollback.restored.list(CONFIGS).await?.is_empty() {
        for name in rollback.live.list(DYNAMIC).await? {
            let role = Role::find(&*rollback.live, DYNAMIC, &name).await?;
            let policy = role.as_ref().and_then(Role::password_policy);
            (rollback.password_policies).extend(policy.map(str::to_owned));
        }
    }
    // Without its claim, the revocation of an earlier lease would drop a kept lease's account.
    for folder in rollback.live.list(CLAIMS).await? {
        let folder = format!("{CLAIMS}{folder}");
        let names = rollback.live.list(&folder).await?;
        (rollback.kept).extend(names.iter().map(|name| format!("{folder}{name}")));
    }
    let names = rollback.live.list(UNDROPPED).await?;
    (rollback.kept).extend(names.iter().map(|name| format!("{UNDROPPED}{name}")));
    Ok(rollback)
}

/// After a restore of a still earlier snapshot, the live state is the older one.
fn is_later(restored: &str, live: &str) -> bool {
    let restored = parse_time(restored).filter(|it| !is_in_future(*it, clock::now()));
    parse_time(live) < restored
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
    let username = |role: &Role| role.static_account.as_ref().map(|it| it.username.clone());
    let is_same = |it: &Role| it.db_name == live.db_name && username(it) == username(&live);
    let is_ahead = |it: &Role| {
        let accounts = it.static_account.as_ref().zip(live.static_account.as_ref());
        accounts.is_some_and(|(then, now)| {
            let is_settled = now.pending.is_none() && !now.password.is_empty();
            is_same(it)
                && is_settled
                && is_later(&then.last_vault_rotation, &now.last_vault_rotation)
        })
    };
    let effect = match &restored {
        Some(it) if passwords(it) == passwords(&live) || is_ahead(it) => return Ok(None),
        Some(_) => {
            "Holdfast serves an earlier password, which the database refuses, until the next rotation"
        }
        None => "the role is lost, and with it the account's password",
    };
    rollback.undoes(STATIC_PASSWORD, &format!("static-roles/{name}"), effect);
    let (database, path) = (live.db_name.clone(), format!("{STATIC}{name}"));
    let policy = live.password_policy().map(str::to_owned);
    match restored.filter(is_same) {
        Some(mut merged) => {
            let period = merged.static_account.as_ref().map(|it| it.rotation_period);
            merged.static_account = live.static_account;
            if let Some((account, period)) = merged.static_account.as_mut().zip(period) {
                account.rotation_period = period;
            }
            merged.put(&*rollback.restored, &path);
        }
        None => {
            (rollback.password_policies).extend(policy);
            rollback.kept.push(path);
        }
    }
    Ok(Some((database, name)))
}

/// A role that was deleted since may have been rotated first, so its password is not served.
async fn take_over_again(rollback: &mut Rollback, name: &str) -> Result<(), VaultError> {
    let path = format!("{STATIC}{name}");
    if rollback.live.get(&path).await?.is_none()
        && let Some(mut role) = Role::get(&*rollback.restored, &path).await?
    {
        let name = format!("static-roles/{name}");
        let effect = "the deleted role comes back, with a password that may be outdated";
        rollback.undoes(STATIC_PASSWORD, &name, effect);
        let mut rival = None;
        for storage in [&rollback.live, &rollback.restored] {
            let account = account(&**storage, &role).await;
            rival = rival.or(account.and_then(|it| rollback.managed.get(&it)));
        }
        let effect = if let Some(rival) = rival {
            rollback.restored.delete(&path);
            format!("the role stays deleted, because {rival} has its account now")
        } else {
            let account = role.static_account.get_or_insert_default();
            (account.password, account.pending) = (String::new().into(), None);
            NEVER.clone_into(&mut account.last_vault_rotation);
            role.put(&*rollback.restored, &path);
            "the deleted role comes back, and Holdfast rotates its password at once".to_owned()
        };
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
            ROOT_PASSWORD,
            &path,
            "the connection is lost, and with it its password",
        );
        rollback.kept.push(path);
        (rollback.password_policies).insert(live.password_policy.clone());
        return Ok(());
    };
    let is_ahead = live.pending.is_none()
        && (is_later(&merged.login_changed, &live.login_changed)
            || live.login_changed.is_empty() && follows(&merged, &live));
    let mut is_changed = merged.login() != live.login() && !is_ahead;
    if is_changed {
        let effect =
            "Holdfast connects with an earlier address, account or password, which may fail";
        rollback.undoes(ROOT_PASSWORD, &path, effect);
        // The password belongs to an account at an address.
        merged.plugin_name.clone_from(&live.plugin_name);
        merged
            .connection_details
            .clone_from(&live.connection_details);
        merged.previous_password.clone_from(&live.previous_password);
        merged.pending.clone_from(&live.pending);
        merged.login_changed.clone_from(&live.login_changed);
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

/// Whether one rotation leads from `earlier` to `later`.
fn follows(later: &Config, earlier: &Config) -> bool {
    let previous = later.previous_password.as_ref().map(|it| it.as_str());
    later.login().0 == earlier.login().0 && previous == Some(earlier.detail("password"))
}

async fn accounts(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let mut found = Vec::new();
    for name in storage.list(STATIC).await? {
        if let Some(role) = Role::find(&*storage, STATIC, &name).await? {
            let path = format!("static-roles/{name}");
            found.extend(account(&*storage, &role).await.map(|it| (path, it)));
        }
    }
    Ok(found)
}

/// The server and username of a static role. An account belongs to all databases of a server.
async fn account(storage: &dyn Storage, role: &Role) -> Option<String> {
    let config = Config::require(storage, &role.db_name).await.ok()?;
    let address = address(config.detail("connection_url"));
    let server = address
        .rsplit_once('/')
        .map_or(&*address, |(server, _)| server);
    Some(format!(
        "{server} {}",
        role.static_account.as_ref()?.username
    ))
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
