//! Creates, renews and revokes the accounts of dynamic roles.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use super::config::{Config, Dialect};
use super::connection::Connection;
use super::roles::{DYNAMIC, NANOSECONDS, Role};
use super::statements::{is_plain, listed};
use super::undropped;
use super::username::Inputs;
use crate::crypto::Hash;
use crate::logical::{
    CREATION_TIME_MAX, Context, Effect, LeaseHooks, LeaseTerms, Leased, Reply, Step, Storage,
    VaultError, bad, data, object,
};
use crate::stored::{parse_time, time_text, unix_seconds};

impl Role {
    fn terms(&self) -> LeaseTerms {
        LeaseTerms {
            ttl: self.default_ttl / NANOSECONDS,
            max_ttl: self.max_ttl / NANOSECONDS,
        }
    }
}

/// For `{{expiration}}`. The lease ends first, so that the account does not stop working early.
fn expiration(lease_end: SystemTime) -> String {
    let end = SystemTime::UNIX_EPOCH + Duration::from_secs(unix_seconds(lease_end) + 5);
    time_text(end).replace('T', " ").replace('Z', "+0000")
}

pub(super) async fn create(cx: Context) -> Result<Reply, VaultError> {
    let (role, config) = Role::require(&cx, DYNAMIC).await?;
    if role.statements("creation_statements").is_empty() {
        return Err(VaultError::Internal(
            "the role has no creation_statements".to_owned(),
        ));
    }
    // The default revocation drops only the account at that host.
    let is_elsewhere = |statement: &String| {
        let mut after_names = statement
            .split("name}}")
            .skip(1)
            .map(|it| it.trim_start_matches(['\'', '"', '`']));
        after_names.any(|it| {
            it.strip_prefix('@').is_some_and(|host| {
                !["'%'", "\"%\"", "`%`"]
                    .iter()
                    .any(|any| host.starts_with(any))
            })
        })
    };
    if config.dialect()? == Dialect::Mysql
        && role.statements("revocation_statements").is_empty()
        && role
            .statements("creation_statements")
            .iter()
            .any(is_elsewhere)
    {
        return bad("a role whose accounts have a host other than '%' needs revocation_statements");
    }
    // The client may have chosen its display name.
    let display_name = cx
        .display_name()
        .replace(|it: char| !is_plain(it.encode_utf8(&mut [0; 4])), "_")
        .replace("--", "-_");
    let name = config.username(&Inputs {
        display_name: &display_name,
        role_name: cx.param("name"),
        now: cx.now(),
    })?;
    let password = config.new_password(cx.storage(), Some(&role)).await?;
    let permit = cx.storage().permit().await?;
    let connecting = async move {
        let mut connection = Connection::open(&config, permit).await?;
        // The revocation after a failed creation would drop an account that is not ours.
        if connection.has_user(&name).await? == Some(true) {
            return Err(VaultError::Internal(format!(
                "the database has a user {name:?} already"
            )));
        }
        Ok((Mutex::new(connection), (role, config), (name, password)))
    };
    Ok(Reply::suspend(connecting, lease))
}

/// A session, and the account to create in it.
type Opened = (
    Mutex<Connection>,
    (Role, Arc<Config>),
    (String, Zeroizing<String>),
);

async fn lease(cx: Context, opened: Arc<Opened>) -> Result<Reply, VaultError> {
    let (_, (role, config), (name, password)) = &*opened;
    let templates = role.statements("creation_statements");
    config.fill(&templates, name, password, "")?;
    let claim = claim(&cx, config, &role.db_name, name).await?;
    let mut leased = Leased {
        response: data(object(json!({"username": name, "password": password}))),
        terms: role.terms(),
        is_renewable: true,
        internal_data: json!({
            "secret_type": "creds",
            "claim": claim,
            "username": name,
            "role": cx.param("name"),
            "db_name": role.db_name,
            "revocation_statements": role.statements("revocation_statements"),
        }),
        create: None,
    };
    leased.create = Some(Box::new(move |end| {
        Step::outside(async move {
            let (connection, (_, config), (name, password)) = &*opened;
            let statements = config.fill(&templates, name, password, &expiration(end))?;
            connection
                .lock()
                .await
                .execute(&statements, password)
                .await?;
            Ok(Vec::new())
        })
    }));
    Ok(Reply::Leased(Box::new(leased)))
}

pub(super) const CLAIMS: &str = "claims/";

fn claim_key(database: &str, name: &str) -> String {
    format!(
        "{CLAIMS}{database}/{}",
        hex::encode(Hash::Sha256.digest(name.as_bytes()))
    )
}

/// A template can repeat a name. The latest lease of a name claims it, so that the revocation of an
/// earlier one leaves the account alone. A claim is the time of that lease.
async fn claim(
    cx: &Context,
    config: &Config,
    database: &str,
    name: &str,
) -> Result<Option<String>, VaultError> {
    if config.detail("username_template").is_empty() {
        return Ok(None);
    }
    let (key, claim) = (claim_key(database, name), time_text(cx.now()));
    let earlier = cx.storage().get_for_update(&key).await?;
    let earlier = earlier.and_then(|it| parse_time(str::from_utf8(&it).ok()?));
    if earlier.is_some_and(|time| cx.now() < time + CREATION_TIME_MAX) {
        return Err(VaultError::Internal(format!(
            "another lease has just taken the username {name:?}: add `random` to the username_template"
        )));
    }
    cx.storage().put(&key, claim.as_bytes());
    Ok(Some(claim))
}

pub(super) const LEASES: LeaseHooks = LeaseHooks {
    revoke: |lease| Step::transaction(|storage, _| revoke(storage, lease)),
    renew: Some(|storage, lease| Box::pin(renew(storage, lease))),
};

fn text<'a>(lease: &'a Value, name: &str) -> &'a str {
    lease[name].as_str().unwrap_or_default()
}

/// The lease has what is needed even if its role is gone, or now names another database.
async fn revoke(storage: Arc<dyn Storage>, lease: Value) -> Result<Vec<Step>, VaultError> {
    let permit = storage.permit().await?;
    let role = Role::find(&*storage, DYNAMIC, text(&lease, "role")).await?;
    let role = role.filter(|it| [&*it.db_name, ""].contains(&text(&lease, "db_name")));
    let (database, templates) = match &role {
        Some(role) => (&*role.db_name, role.statements("revocation_statements")),
        None => (
            text(&lease, "db_name"),
            listed(&lease["revocation_statements"]),
        ),
    };
    let config = Config::require(&*storage, database).await?;
    let statements = config.fill(&templates, text(&lease, "username"), "", "")?;
    let key = claim_key(database, text(&lease, "username"));
    let is_own = |lease: &Value, claim: &[u8]| claim == text(lease, "claim").as_bytes();
    if storage
        .get(&key)
        .await?
        .is_some_and(|it| !is_own(&lease, &it))
    {
        return Ok(Vec::new());
    }
    let database = database.to_owned();
    Ok(vec![Step::outside(async move {
        let mut connection = Connection::open(&config, permit).await?;
        let username = text(&lease, "username");
        let remains = connection.revoke(username, &statements).await?;
        let warning = remains.sessions.map(|reason| {
            Step::Warning(format!(
                "the database account {username:?} is revoked, but its open sessions may go on: \
                 {reason}. End them as a database administrator"
            ))
        });
        Ok(vec![Step::transaction(
            async move |storage: Arc<dyn Storage>, now| {
                if let Some(left) = &remains.undropped {
                    undropped::record(&*storage, (&database, text(&lease, "username")), left, now);
                }
                if storage
                    .get_for_update(&key)
                    .await?
                    .is_some_and(|it| is_own(&lease, &it))
                {
                    storage.delete(&key);
                }
                Ok(Vec::from_iter(warning))
            },
        )])
    })])
}

async fn renew(
    storage: Arc<dyn Storage>,
    lease: Value,
) -> Result<(LeaseTerms, Effect), VaultError> {
    let permit = storage.permit().await?;
    let role = Role::find(&*storage, DYNAMIC, text(&lease, "role")).await?;
    let role = role.filter(|it| [&*it.db_name, ""].contains(&text(&lease, "db_name")));
    let role = role.ok_or_else(|| {
        VaultError::Internal("the lease's role is gone, or names another database".to_owned())
    })?;
    let (config, mut templates) = (
        Config::require(&*storage, &role.db_name).await?,
        role.statements("renew_statements"),
    );
    match config.dialect()? {
        Dialect::Postgresql if templates.is_empty() => {
            templates.push(r#"ALTER ROLE "{{name}}" VALID UNTIL '{{expiration}}'"#.to_owned());
        }
        Dialect::Postgresql => {}
        // As in OpenBao: its accounts have no expiry.
        Dialect::Mysql => templates.clear(),
    }
    let extend = move |end| {
        Step::outside(async move {
            let statements =
                config.fill(&templates, text(&lease, "username"), "", &expiration(end))?;
            if !statements.is_empty() {
                Connection::open(&config, permit)
                    .await?
                    .execute(&statements, "")
                    .await?;
            }
            Ok(Vec::new())
        })
    };
    Ok((role.terms(), Box::new(extend)))
}
