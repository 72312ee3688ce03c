//! Dynamic and static roles, which OpenBao stores in one form.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::config::Config;
use super::connection::Connection;
use super::rotation::{self, Pending, Target};
use super::statements::listed;
use crate::logical::{Context, Reply, Response, Storage, VaultError, bad, data, object};
use crate::stored::{NEVER, Stored, is_in_future, is_zero, parse_time};

pub(super) const DYNAMIC: &str = "role/";
pub(super) const STATIC: &str = "static-role/";
pub(super) const NANOSECONDS: u64 = 1_000_000_000;
const CREDENTIAL_CONFIG: &str = "credential_config";
const PASSWORD_POLICY: &str = "password_policy";

/// The API's names of the statements, and the stored ones.
const STATEMENTS: [(&str, &str); 5] = [
    ("creation_statements", "creation"),
    ("revocation_statements", "revocation"),
    ("rollback_statements", "rollback"),
    ("renew_statements", "renewal"),
    ("rotation_statements", "rotation"),
];

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Role {
    pub(super) db_name: String,
    statements: Map<String, Value>,
    /// This and the other durations are in nanoseconds.
    pub(super) default_ttl: u64,
    pub(super) max_ttl: u64,
    credential_type: u8,
    pub(super) static_account: Option<Account>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Account {
    pub(super) username: String,
    /// Empty until the first rotation.
    pub(super) password: Zeroizing<String>,
    pub(super) last_vault_rotation: String,
    pub(super) rotation_period: u64,
    /// Holdfast's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pending: Option<Pending>,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

impl Default for Account {
    fn default() -> Self {
        Self {
            username: String::new(),
            password: Zeroizing::default(),
            last_vault_rotation: NEVER.to_owned(),
            rotation_period: 0,
            pending: None,
            other: Map::new(),
        }
    }
}

impl Stored for Role {
    const KIND: &str = "a database role";
}

impl Account {
    /// The seconds until the next rotation; `None` if it has no period.
    pub(super) fn ttl(&self, now: std::time::SystemTime) -> Option<u64> {
        let age = parse_time(&self.last_vault_rotation)
            .filter(|last| !is_in_future(*last, now))
            .map(|last| now.duration_since(last).unwrap_or_default());
        let period = Some(self.rotation_period / NANOSECONDS).filter(|it| 0 < *it)?;
        Some(age.map_or(0, |age| period.saturating_sub(age.as_secs())))
    }

    fn shown(&self) -> Map<String, Value> {
        object(json!({
            "username": self.username,
            "rotation_period": self.rotation_period / NANOSECONDS,
            "last_vault_rotation": self.last_vault_rotation,
        }))
    }
}

impl Role {
    pub(super) async fn find(
        storage: &dyn Storage,
        folder: &str,
        name: &str,
    ) -> Result<Option<Self>, VaultError> {
        Self::get(storage, &format!("{folder}{name}")).await
    }

    /// The role that a request names, and its database.
    pub(super) async fn require(
        cx: &Context,
        folder: &str,
    ) -> Result<(Self, std::sync::Arc<Config>), VaultError> {
        let name = cx.param("name");
        let role = Self::find(cx.storage(), folder, name).await?;
        let role = role.map_or_else(|| bad(format!("unknown role: {name}")), Ok)?;
        let config = Config::require(cx.storage(), &role.db_name).await?;
        config
            .check_allows(name)
            .and(role.check_supported())
            .map(|()| (role, config))
    }

    pub(super) fn check_supported(&self) -> Result<(), VaultError> {
        match self.credential_type {
            0 => Ok(()),
            _ => bad("Holdfast supports only the credential_type password"),
        }
    }

    pub(super) fn password_policy(&self) -> Option<&str> {
        let name = self.other.get(CREDENTIAL_CONFIG)?.get(PASSWORD_POLICY)?;
        name.as_str().filter(|it| !it.is_empty())
    }

    /// `kind` is the API's name. Old roles store one text under it.
    pub(super) fn statements(&self, kind: &str) -> Vec<String> {
        let name = STATEMENTS
            .iter()
            .find(|it| it.0 == kind)
            .map_or(kind, |it| it.1);
        self.statements
            .get(name)
            .or(self.statements.get(kind))
            .map(listed)
            .unwrap_or_default()
    }

    async fn updated(cx: &Context, folder: &str) -> Result<Self, VaultError> {
        let (fields, path) = (cx.fields(), format!("{folder}{}", cx.param("name")));
        let found = Self::get_for_update(cx.storage(), &path).await?;
        // `allowed_roles` could not tell the two apart.
        let (dynamic, rotation) = STATEMENTS.split_at(4);
        let (other, statements) = match folder {
            STATIC => (DYNAMIC, rotation),
            _ => (STATIC, dynamic),
        };
        let other = format!("{other}{}", cx.param("name"));
        if found.is_none() && cx.storage().get_for_update(&other).await?.is_some() {
            return bad("Role and Static Role names must be unique");
        }
        let mut role = found.unwrap_or_default();
        if fields.has("db_name") {
            role.db_name = fields.text("db_name")?;
        }
        for (name, stored) in statements.iter().copied().filter(|it| fields.has(it.0)) {
            role.statements.remove(name);
            role.statements
                .insert(stored.to_owned(), fields.texts(name)?.into());
        }
        for (name, span) in [
            ("default_ttl", &mut role.default_ttl),
            ("max_ttl", &mut role.max_ttl),
        ] {
            if folder == DYNAMIC && fields.has_duration(name) {
                *span = fields.seconds(name)?.saturating_mul(NANOSECONDS);
            }
        }
        if let Some(mut config) = fields.pairs(CREDENTIAL_CONFIG)? {
            config.retain(|_, value| !value.is_empty());
            if config.keys().any(|name| name != PASSWORD_POLICY) {
                return bad("Holdfast supports only password_policy in credential_config");
            }
            role.other
                .insert(CREDENTIAL_CONFIG.to_owned(), json!(config));
        }
        match role.db_name.is_empty() {
            true => bad("database name is required"),
            false => Ok(role),
        }
    }

    async fn updated_static(cx: &Context) -> Result<Self, VaultError> {
        let (mut role, fields) = (Self::updated(cx, STATIC).await?, cx.fields());
        let (account, username) = (
            role.static_account.get_or_insert_default(),
            fields.text("username")?,
        );
        if account.username.is_empty() {
            account.username = username;
        } else if !username.is_empty() && username != account.username {
            return bad("cannot update static account username");
        }
        if fields.has_duration("rotation_period") {
            account.rotation_period = fields
                .seconds("rotation_period")?
                .saturating_mul(NANOSECONDS);
        }
        match account.rotation_period / NANOSECONDS {
            _ if account.username.is_empty() => {
                bad("username is a required field to create a static account")
            }
            ..5 => bad("rotation_period is required, and must be 5 seconds or more"),
            _ => Ok(role),
        }
    }
}

pub(super) async fn read(cx: Context, folder: &str) -> Result<Response, VaultError> {
    let role = Role::find(cx.storage(), folder, cx.param("name"))
        .await?
        .ok_or(VaultError::NotFound)?;
    let kind = ["password", "rsa_private_key", "client_certificate"]
        .get(usize::from(role.credential_type));
    let mut shown = object(json!({"db_name": role.db_name, "credential_type": kind}));
    let config = role.other.get(CREDENTIAL_CONFIG).filter(|it| !is_zero(it));
    shown.extend(config.map(|it| (CREDENTIAL_CONFIG.to_owned(), it.clone())));
    let (dynamic, rotation) = STATEMENTS.split_at(4);
    let (names, more) = match &role.static_account {
        Some(account) => (rotation, account.shown()),
        None => (
            dynamic,
            object(
                json!({"default_ttl": role.default_ttl / NANOSECONDS, "max_ttl": role.max_ttl / NANOSECONDS}),
            ),
        ),
    };
    shown.extend(
        names
            .iter()
            .map(|(name, _)| ((*name).to_owned(), role.statements(name).into()))
            .chain(more),
    );
    Ok(data(shown))
}

pub(super) async fn write_dynamic(cx: Context) -> Result<(), VaultError> {
    Role::updated(&cx, DYNAMIC)
        .await?
        .put(cx.storage(), &format!("{DYNAMIC}{}", cx.param("name")));
    Ok(())
}

/// A new role sets its account's password at once.
pub(super) async fn write_static(cx: Context) -> Result<Reply, VaultError> {
    let role = Role::updated_static(&cx).await?;
    let Some(account) = role
        .static_account
        .as_ref()
        .filter(|it| it.password.is_empty())
    else {
        role.put(cx.storage(), &format!("{STATIC}{}", cx.param("name")));
        return Ok(().into());
    };
    let (config, username) = (
        Config::require(cx.storage(), &role.db_name).await?,
        account.username.clone(),
    );
    config.check_allows(cx.param("name"))?;
    if username == config.detail("username") {
        return bad("that is the connection's own account: use rotate-root for it");
    }
    let permit = cx.storage().permit().await?;
    let checking = async move {
        match Connection::open(&config, permit)
            .await?
            .has_user(&username)
            .await?
        {
            Some(false) => Err(VaultError::Internal(format!(
                "the database has no user {username:?}"
            ))),
            _ => Ok(()),
        }
    };
    Ok(Reply::suspend(checking, async |cx, _| {
        let target = Target::Role(
            cx.param("name").to_owned(),
            Box::new(Role::updated_static(&cx).await?),
        );
        rotation::start(&cx, target).await
    }))
}

pub(super) async fn static_credentials(cx: Context) -> Result<Response, VaultError> {
    let (role, _) = Role::require(&cx, STATIC).await?;
    let Some(account) = role.static_account.filter(|it| !it.password.is_empty()) else {
        return Err(VaultError::Internal(
            "the account's first rotation has not finished".to_owned(),
        ));
    };
    let mut shown = account.shown();
    shown.extend(object(
        json!({"password": account.password, "ttl": account.ttl(cx.now()).unwrap_or(0)}),
    ));
    Ok(data(shown))
}
