//! The databases that a mount connects to.

use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::connection::Connection;
use super::roles::Role;
use super::rotation::Pending;
use super::{mysql, postgresql, statements, username};
use crate::go_template::random_text;
use crate::logical::{
    Context, Fields, Reply, Response, Storage, VaultError, bad, data, glob, is_generic_name, object,
};
use crate::password_policy::{PasswordPolicy, StoredPasswordPolicy};
use crate::stored::{Stored, is_zero, time_text};

pub(super) const CONFIGS: &str = "config/";

/// What `connection_details` may hold besides the settings of one dialect.
const DETAILS: [&str; 9] = [
    "connection_url",
    "username",
    "password",
    "username_template",
    "max_open_connections",
    "max_idle_connections",
    "max_connection_lifetime",
    "disable_escaping",
    "backend",
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    Postgresql,
    Mysql,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    pub(super) plugin_name: String,
    pub(super) connection_details: Map<String, Value>,
    pub(super) allowed_roles: Vec<String>,
    pub(super) root_credentials_rotate_statements: Value,
    pub(super) password_policy: String,
    /// This and the next two fields are Holdfast's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pending: Option<Pending>,
    /// A deposed leader may still set it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) previous_password: Option<Zeroizing<String>>,
    /// When the [`Self::login`] last changed, so that a restore can keep the later one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) login_changed: String,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Stored for Config {
    const KIND: &str = "a database connection";
}

pub(super) fn path(name: &str) -> String {
    format!("{CONFIGS}{name}")
}

impl Config {
    pub(super) async fn require(
        storage: &dyn Storage,
        name: &str,
    ) -> Result<Arc<Self>, VaultError> {
        let found = match is_generic_name(name) {
            true => Self::get(storage, &path(name)).await?,
            false => None,
        };
        let missing = || VaultError::Internal(format!("no database connection is named {name:?}"));
        found.map(Arc::new).ok_or_else(missing)
    }

    pub(super) fn check_allows(&self, role: &str) -> Result<(), VaultError> {
        match self.allowed_roles.iter().any(|it| glob::matches(it, role)) {
            true => Ok(()),
            false => Err(VaultError::Internal(format!(
                "{role:?} is not an allowed role"
            ))),
        }
    }

    pub(super) fn detail(&self, name: &str) -> &str {
        let text = self.connection_details.get(name).and_then(Value::as_str);
        match name {
            "password" => text.unwrap_or_default(),
            _ => statements::without_mark(text.unwrap_or_default()),
        }
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        matches!(
            Fields::of(Some(&self.connection_details)).boolean(name),
            Ok(Some(true))
        )
    }

    pub(super) fn connections_max(&self) -> usize {
        match Fields::of(Some(&self.connection_details)).integer("max_open_connections") {
            Ok(0) | Err(_) => 4,
            Ok(count) => usize::try_from(count).unwrap_or(usize::MAX).min(256),
        }
    }

    /// Where Holdfast connects, as whom, and with which passwords.
    pub(super) fn login(&self) -> ([&str; 3], Vec<&str>) {
        let (url, username) = (self.detail("connection_url"), self.detail("username"));
        ([&self.plugin_name, url, username], self.passwords())
    }

    /// Each that the database may have now, the likeliest first.
    pub(super) fn passwords(&self) -> Vec<&str> {
        let others = [
            self.pending.as_ref().map(|it| &it.password),
            self.previous_password.as_ref(),
        ];
        let others = others.into_iter().flatten().map(|it| it.as_str());
        [self.detail("password")]
            .into_iter()
            .chain(others)
            .collect()
    }

    /// The same connection as another account; `None` if the URL fixes the account.
    pub(super) fn as_user(&self, username: &str, password: &str) -> Option<Self> {
        let url = self.detail("connection_url");
        let is_own = username == self.detail("username");
        let mut other = Self {
            pending: None,
            previous_password: None,
            ..self.clone()
        };
        let account =
            json!({"username": username, "password": password, "disable_escaping": false});
        other.connection_details.extend(object(account));
        (url.contains("{{password}}") && (is_own || url.contains("{{username}}"))).then_some(other)
    }

    /// Fails for a database or a setting that Holdfast does not support.
    pub(super) fn dialect(&self) -> Result<Dialect, VaultError> {
        let (dialect, own): (_, &[&str]) = match self.plugin_name.strip_suffix("-database-plugin") {
            Some("postgresql") => (Dialect::Postgresql, &["password_authentication"]),
            Some("mysql" | "mysql-aurora" | "mysql-rds" | "mysql-legacy") => (
                Dialect::Mysql,
                &[
                    "tls_ca",
                    "tls_certificate_key",
                    "tls_server_name",
                    "tls_skip_verify",
                ],
            ),
            _ => {
                return bad(format!(
                    "Holdfast supports PostgreSQL and MySQL, not {:?}",
                    self.plugin_name
                ));
            }
        };
        let is_known = |name: &str| DETAILS.contains(&name) || own.contains(&name);
        match self
            .connection_details
            .iter()
            .find(|(name, value)| !is_known(name) && !is_zero(value))
        {
            Some((name, _)) => bad(format!(
                "Holdfast does not support the connection's setting {name:?}"
            )),
            None => Ok(dialect),
        }
    }

    /// Returns the warnings about this connection. Fails if Holdfast would refuse to use it.
    pub(super) fn check(&self, now: SystemTime) -> Result<Vec<String>, VaultError> {
        if self.detail("connection_url").is_empty() {
            return bad("connection_url cannot be empty");
        } else if !["", "password", "scram-sha-256"]
            .contains(&self.detail("password_authentication"))
        {
            return bad("password_authentication must be password or scram-sha-256");
        }
        self.username(&username::Inputs {
            display_name: "token",
            role_name: "role",
            now,
        })?;
        let ignored = match self.dialect()? {
            Dialect::Postgresql => postgresql::ignored(self),
            Dialect::Mysql => mysql::ignored(self),
        };
        let ignored = ignored.or_else(|reason| bad(format!("connection_url: {reason}")))?;
        let warning = |name| format!("Holdfast ignores the connection's option {name}");
        Ok(ignored.into_iter().map(warning).collect())
    }

    /// For an account of `role`, or else for the connection's own.
    pub(super) async fn new_password(
        &self,
        storage: &dyn Storage,
        role: Option<&Role>,
    ) -> Result<Zeroizing<String>, VaultError> {
        let name = role.and_then(Role::password_policy);
        let name = name.unwrap_or(&self.password_policy);
        if name.is_empty() {
            // The prefix meets the usual rules for complexity.
            return Ok(format!("Aa1-{}", *Zeroizing::new(random_text(20))).into());
        }
        let Some(stored) = StoredPasswordPolicy::find(storage, name).await? else {
            return bad(format!("no password policy is named {name:?}"));
        };
        let is_unescaped = role.is_none() && self.flag("disable_escaping");
        let breaks_url =
            |it: char| is_unescaped && !it.is_ascii_alphanumeric() && !"-._~".contains(it);
        let policy = PasswordPolicy::parse_stored(&stored.policy)?;
        let password = policy.generate(|it| statements::is_quoting(it) || breaks_url(it));
        match password.contains(breaks_url) {
            true => bad("the password policy needs characters that disable_escaping rules out"),
            false => Ok(password),
        }
    }

    /// Fills in `templates`, which may set `password`.
    pub(super) fn fill(
        &self,
        templates: &[String],
        name: &str,
        password: &str,
        expiration: &str,
    ) -> Result<Vec<Zeroizing<String>>, VaultError> {
        let is_hashed = self.detail("password_authentication") == "scram-sha-256";
        let password = Zeroizing::new(match is_hashed && !password.is_empty() {
            true => postgresql::scram(password),
            false => password.to_owned(),
        });
        // A password is valid only within quotes.
        let is_safe = is_hashed || !password.contains(statements::is_quoting);
        let values = [
            ("password", password.as_str(), is_safe),
            ("expiration", expiration, true),
        ];
        let is_mysql = matches!(self.dialect(), Ok(Dialect::Mysql));
        let tidied = templates.iter().map(|it| match is_mysql {
            true => statements::without_empty(it),
            false => it.clone(),
        });
        tidied
            .filter(|it| !it.trim().is_empty())
            .map(|it| statements::fill(&it, name, &values))
            .collect()
    }

    pub(super) fn username(&self, inputs: &username::Inputs<'_>) -> Result<String, VaultError> {
        const POSTGRESQL: &str = r#"{{printf "v-%s-%s-%s-%s" (.DisplayName | truncate 8) (.RoleName | truncate 8) (random 20) unix_time}}"#;
        const MYSQL: &str = r#"{{printf "v-%s-%s-%s" (.DisplayName | truncate 10) (.RoleName | truncate 10) (random 28) | truncate 32}}"#;
        const SHORT: &str =
            r#"{{printf "v-%s-%s" (.RoleName | truncate 4) (random 20) | truncate 16}}"#;
        let template = match (self.detail("username_template"), self.dialect()?) {
            ("", Dialect::Postgresql) => POSTGRESQL,
            ("", _) if self.plugin_name == "mysql-database-plugin" => MYSQL,
            ("", _) => SHORT,
            (own, _) => own,
        };
        username::render(template, inputs)
    }

    fn update(&mut self, cx: &Context) -> Result<(), VaultError> {
        let (fields, mut details) = (cx.fields(), cx.body().cloned().unwrap_or_default());
        for (name, text) in [
            ("plugin_name", &mut self.plugin_name),
            ("password_policy", &mut self.password_policy),
        ] {
            if details.remove(name).is_some() {
                *text = fields.text(name)?;
            }
        }
        if let Some(roles) = fields.comma_texts("allowed_roles")? {
            self.allowed_roles = roles;
        }
        if fields.has("root_rotation_statements") {
            self.root_credentials_rotate_statements =
                fields.texts("root_rotation_statements")?.into();
        }
        let own = [
            "name",
            "allowed_roles",
            "root_rotation_statements",
            "verify_connection",
            "plugin_version",
        ];
        details.retain(|name, _| !own.contains(&name.as_str()));
        // A negative lifetime means no limit.
        if !fields.text("max_connection_lifetime")?.starts_with('-') {
            fields.seconds("max_connection_lifetime")?;
        }
        fields.integer("max_open_connections")?;
        fields.integer("max_idle_connections")?;
        fields.boolean("disable_escaping")?;
        fields.boolean("tls_skip_verify")?;
        let is_new =
            |name| Ok::<_, VaultError>(fields.has(name) && fields.text(name)? != self.detail(name));
        let (is_new_user, is_new_password) = (is_new("username")?, is_new("password")?);
        if fields.has("password") {
            details.insert("password".to_owned(), fields.text("password")?.into());
        } else if is_new_user && self.pending.is_some() {
            return bad(
                "a rotation of this account is pending: give the password with the new username",
            );
        }
        if is_new_user || is_new_password {
            // A rotation that is under way may still set its password.
            self.previous_password = self.pending.take().map(|it| it.password);
        }
        let before = self.clone();
        self.connection_details.append(&mut details);
        if before.login() != self.login() {
            self.login_changed = time_text(cx.now());
        }
        Ok(())
    }
}

/// The connection as the request leaves it, and the warnings about it.
async fn updated(cx: &Context) -> Result<(Config, Vec<String>), VaultError> {
    let present = Config::get_for_update(cx.storage(), &path(cx.param("name"))).await?;
    let mut config = present.unwrap_or_default();
    config.update(cx)?;
    let mut warnings = config.check(cx.now())?;
    // Terraform may write the policy later.
    let refusal = config.new_password(cx.storage(), None).await.err();
    warnings.extend(refusal.map(|it| format!("Holdfast cannot generate passwords: {it}")));
    Ok((config, warnings))
}

pub(super) async fn write(cx: Context) -> Result<Reply, VaultError> {
    let ((config, _), verifies) = (
        updated(&cx).await?,
        cx.fields().boolean("verify_connection")? != Some(false),
    );
    let permit = match verifies {
        true => Some(cx.storage().permit_to_configure().await?),
        false => None,
    };
    let verifying = async move {
        let Some(permit) = permit else {
            return Ok(None);
        };
        let checked = async {
            Connection::open(&config, permit)
                .await?
                .missing_right()
                .await
        };
        (checked.await).or_else(|it| bad(format!("error verifying connection: {}", it.text)))
    };
    Ok(Reply::suspend(verifying, async |cx, missing_right| {
        let (config, mut warnings) = updated(&cx).await?;
        warnings.extend(missing_right.map(str::to_owned));
        config.put(cx.storage(), &path(cx.param("name")));
        Ok(Response {
            warnings,
            ..Response::default()
        })
    }))
}

pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    let config = Config::get(cx.storage(), &path(cx.param("name")))
        .await?
        .ok_or(VaultError::NotFound)?;
    let mut details = config.connection_details.clone();
    // Another database's settings may hold secrets under any name.
    let public = [
        "password_authentication",
        "tls_server_name",
        "tls_skip_verify",
        "tls_ca",
    ];
    details.retain(|name, _| {
        name != "password" && (DETAILS.contains(&&**name) || public.contains(&&**name))
    });
    details.insert(
        "connection_url".to_owned(),
        redacted(config.detail("connection_url")).into(),
    );
    Ok(data(object(json!({
        "plugin_name": config.plugin_name,
        "plugin_version": "",
        "connection_details": details,
        "allowed_roles": config.allowed_roles,
        "root_credentials_rotate_statements": statements::listed(&config.root_credentials_rotate_statements),
        "password_policy": config.password_policy,
    }))))
}

/// Hides a password that is written into the URL itself.
pub(super) fn redacted(url: &str) -> String {
    let mut url = url.to_owned();
    let start = url.find("://").map_or(0, |at| at + 3);
    if let Some((account, _)) = url[start..].rsplit_once('@')
        && let Some(colon) = account.find(':')
        && &account[colon + 1..] != "{{password}}"
    {
        url.replace_range(start + colon + 1..start + account.len(), "xxxxx");
    }
    // Where a keyword's value ends depends on its quotes, so the rest goes too.
    let value = url.match_indices("password").find_map(|(at, word)| {
        let value = url[at + word.len()..].trim_start().strip_prefix('=')?;
        (!value
            .trim_start_matches([' ', '\''])
            .starts_with("{{password}}"))
        .then_some(url.len() - value.len())
    });
    value.map_or_else(|| url.clone(), |from| format!("{}xxxxx", &url[..from]))
}
