//! Rotates the passwords of connections and static roles, without ever losing one.
//!
//! The new password is committed as pending before the database hears of it. Until a second commit
//! makes it current, every attempt sets that same password, whichever node makes it. A database
//! that keeps a history refuses a password twice, so an attempt first checks whether it is set.
//! Only a password that the database has refused is replaced by another.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::config::{self, CONFIGS, Config, Dialect};
use super::connection::{Connection, Failure, FailureKind, is_reachable, is_rotated};
use super::roles::{Role, STATIC};
use super::statements::listed;
use super::undropped::{self, UNDROPPED};
use crate::go_template::random_text;
use crate::logical::{
    Context, Event, EventType, Gauge, Page, Periodic, Permit, Reply, Step, Storage, VaultError, bad,
};
use crate::stored::{Stored, time_text, unix_seconds};

/// How long the periodic work leaves a pending password to the attempt that made it.
const PATIENCE_SECONDS: u64 = 5;
const ENTRIES_PER_STEP: usize = 256;

pub(super) const ROTATE: EventType = EventType {
    name: "database/rotate",
    path: "rotate-role/",
    subject: "static-creds/",
    has_data_path: true,
    fields: &["name"],
    is_plain: false,
};
pub(super) const ROTATE_ROOT: EventType = EventType {
    name: "database/rotate-root",
    path: "rotate-root/",
    subject: "config/",
    has_data_path: false,
    ..ROTATE
};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) password: Zeroizing<String>,
    /// Seconds since 1970.
    since: u64,
    /// The last attempt has failed, and left the account's password as it was.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    was_refused: bool,
}

/// An entry that has a password, with its name.
pub(super) enum Target {
    Root(String, Box<Config>),
    Role(String, Box<Role>),
}

impl Target {
    async fn read(storage: &dyn Storage, path: &str) -> Result<Option<Self>, VaultError> {
        let name = path.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(match path.starts_with(CONFIGS) {
            true => Config::get_for_update(storage, path)
                .await?
                .map(|it| Self::Root(name, Box::new(it))),
            false => Role::get_for_update(storage, path)
                .await?
                .map(|it| Self::Role(name, Box::new(it))),
        })
    }

    fn path(&self) -> String {
        match self {
            Self::Root(name, _) => config::path(name),
            Self::Role(name, _) => format!("{STATIC}{name}"),
        }
    }

    fn pending(&mut self) -> &mut Option<Pending> {
        match self {
            Self::Root(_, config) => &mut config.pending,
            Self::Role(_, role) => &mut role.static_account.get_or_insert_default().pending,
        }
    }

    fn put(&self, storage: &dyn Storage) {
        match self {
            Self::Root(_, config) => config.put(storage, &self.path()),
            Self::Role(_, role) => role.put(storage, &self.path()),
        }
    }

    /// The connection, the account's name, and the statements that set its password.
    async fn plan(
        &self,
        storage: &dyn Storage,
    ) -> Result<(Arc<Config>, String, Vec<String>), VaultError> {
        let (config, username, mut templates) = match self {
            Self::Root(_, config) => (
                Arc::new(Config::clone(config)),
                config.detail("username").to_owned(),
                listed(&config.root_credentials_rotate_statements),
            ),
            Self::Role(name, role) => {
                let config = Config::require(storage, &role.db_name).await?;
                config.check_allows(name).and(role.check_supported())?;
                let username = role.static_account.as_ref().map(|it| it.username.clone());
                let templates = role.statements("rotation_statements");
                (config, username.unwrap_or_default(), templates)
            }
        };
        if templates.is_empty() {
            templates.push(String::from(match config.dialect()? {
                Dialect::Postgresql => r#"ALTER ROLE "{{name}}" WITH PASSWORD '{{password}}'"#,
                Dialect::Mysql => "ALTER USER '{{name}}'@'%' IDENTIFIED BY '{{password}}'",
            }));
        }
        Ok((config, username, templates))
    }

    /// Stores a pending password unless there is one, and returns the step that sets it. A failure
    /// removes a role that `is_new`.
    async fn begin(
        mut self,
        storage: &dyn Storage,
        now: SystemTime,
        is_new: bool,
    ) -> Result<Step, VaultError> {
        let permit = storage.permit().await?;
        let (config, username, templates) = self.plan(storage).await?;
        let earlier = self.pending().take();
        let is_in_doubt = earlier.as_ref().is_some_and(|it| !it.was_refused);
        let old = Zeroizing::new(match &self {
            Self::Root(_, config) => config.detail("password").to_owned(),
            // A database that trusts this host takes any password.
            Self::Role(_, role) => (role.static_account.as_ref())
                .filter(|it| !it.password.is_empty())
                .map_or_else(|| random_text(20), |it| it.password.to_string()),
        });
        let password = match (earlier, &mut self) {
            (Some(pending), _) if is_in_doubt => pending.password,
            (refused, Self::Root(_, own)) => {
                // An attempt that overlapped the refused one may still set its password.
                let previous = own.previous_password.take();
                own.previous_password = refused.map(|it| it.password).or(previous);
                config.new_password(storage, None).await?
            }
            (_, Self::Role(_, role)) => config.new_password(storage, Some(role)).await?,
        };
        if !is_in_doubt {
            *self.pending() = Some(Pending {
                password: password.clone(),
                since: unix_seconds(now),
                was_refused: false,
            });
            self.put(storage);
        }
        let is_single =
            matches!(&templates[..], [only] if !only.trim().trim_end_matches(';').contains(';'));
        let mut attempt = Attempt {
            path: self.path(),
            statements: config.fill(&templates, &username, &password, "")?,
            is_atomic: is_single || config.dialect()? == Dialect::Postgresql,
            account: (config, username),
            old,
            password,
            is_new,
            is_set: false,
        };
        Ok(Step::outside(async move {
            attempt.is_set = is_in_doubt && attempt.has_taken_effect(permit).await == Some(true);
            if attempt.is_set && attempt.is_atomic {
                return Ok(vec![attempt.finish()]);
            }
            let opened = Connection::open(&attempt.account.0, permit).await;
            Ok(vec![match opened {
                Ok(connection) => attempt.confirm(connection),
                Err(failure) => attempt.fail(failure, is_new),
            }])
        }))
    }
}

struct Attempt {
    path: String,
    /// The connection, and the name of the account whose password changes.
    account: (Arc<Config>, String),
    old: Zeroizing<String>,
    password: Zeroizing<String>,
    statements: Vec<Zeroizing<String>>,
    /// The request that makes it has created the role.
    is_new: bool,
    /// The statements take effect together or not at all.
    is_atomic: bool,
    /// An earlier attempt has set the password, but perhaps not run every statement.
    is_set: bool,
}

impl Attempt {
    /// The target, if this attempt's password is still its pending one.
    async fn target(&self, storage: &dyn Storage) -> Result<Option<Target>, VaultError> {
        let mut target = Target::read(storage, &self.path).await?;
        let pending = target.as_mut().and_then(|it| it.pending().clone());
        Ok(target.filter(|_| pending.is_some_and(|it| it.password == self.password)))
    }

    /// Connecting may have taken long enough for another node to finish, and rotate again.
    fn confirm(self, connection: Connection) -> Step {
        Step::transaction(async move |storage: Arc<dyn Storage>, _| {
            let permit = storage.permit().await?;
            let is_wanted = self.target(&*storage).await?.is_some();
            let setting = async move { Ok(vec![self.execute(connection, permit).await]) };
            Ok(Vec::from_iter(is_wanted.then(|| Step::outside(setting))))
        })
    }

    async fn has_taken_effect(&self, permit: Permit) -> Option<bool> {
        let (config, username) = &self.account;
        is_rotated((config, username), (&self.old, &self.password), permit).await
    }

    async fn execute(self, mut connection: Connection, permit: Permit) -> Step {
        let Err(failure) = connection.execute(&self.statements, &self.password).await else {
            return self.finish();
        };
        drop(connection);
        let is_set = match failure.kind {
            _ if self.is_set => Some(true),
            FailureKind::ReusedPassword => Some(true),
            FailureKind::Other => None,
            // If an earlier attempt did set it, the administrator can still set another.
            _ if self.is_atomic && self.path.starts_with(STATIC) => Some(false),
            _ if self.is_new => None,
            _ => self.has_taken_effect(permit).await,
        };
        if is_set != Some(true) {
            return self.fail(failure, is_set.is_some());
        }
        let (path, error) = (&self.path, failure.text);
        tracing::warn!(path, error, "a rotation failed, but its password is set");
        self.finish()
    }

    fn fail(self, failure: Failure, was_refused: bool) -> Step {
        Step::transaction(async move |storage: Arc<dyn Storage>, now| {
            let outcome = match self.target(&*storage).await? {
                // Another attempt has finished it, or an operator has ended it.
                None => return Ok(Vec::new()),
                Some(_) if self.is_new => {
                    storage.delete(&self.path);
                    match was_refused {
                        true => "the role was not created",
                        false => "the role was not created, and the password may have changed",
                    }
                }
                Some(mut target) => {
                    if let Some(pending) = target.pending().as_mut().filter(|_| was_refused) {
                        (pending.was_refused, pending.since) = (true, unix_seconds(now));
                        target.put(&*storage);
                    }
                    "the rotation stays pending, and Holdfast retries it"
                }
            };
            let error = VaultError::Internal(format!("{}; {outcome}", failure.text));
            Ok(vec![Step::outside(async { Err(error) })])
        })
    }

    fn finish(self) -> Step {
        Step::transaction(async move |storage: Arc<dyn Storage>, now| {
            let Some(mut target) = self.target(&*storage).await? else {
                return Ok(Vec::new());
            };
            *target.pending() = None;
            match &mut target {
                Target::Root(_, config) => {
                    config.login_changed = time_text(now);
                    config.previous_password = Some(config.detail("password").to_owned().into());
                    config
                        .connection_details
                        .insert("password".to_owned(), self.password.as_str().into());
                }
                Target::Role(_, role) => {
                    let account = role.static_account.get_or_insert_default();
                    (account.password, account.last_vault_rotation) =
                        (self.password, time_text(now));
                    account.other.remove("next_vault_rotation");
                }
            }
            target.put(&*storage);
            storage.begin_removal();
            let (kind, name) = match &target {
                Target::Root(name, _) => (&ROTATE_ROOT, name),
                Target::Role(name, _) => (&ROTATE, name),
            };
            storage.publish(Event {
                kind,
                name,
                values: name,
                time: now,
            });
            Ok(Vec::new())
        })
    }
}

/// Stores `target` and rotates its password while the client waits.
pub(super) async fn start(cx: &Context, target: Target) -> Result<Reply, VaultError> {
    let is_new = cx.storage().get(&target.path()).await?.is_none();
    target.put(cx.storage());
    let first = target.begin(cx.storage(), cx.now(), is_new).await?;
    Ok(Reply::Steps(first, Box::default()))
}

pub(super) async fn rotate(cx: Context, folder: &str) -> Result<Reply, VaultError> {
    let name = cx.param("name");
    match Target::read(cx.storage(), &format!("{folder}{name}")).await? {
        None if folder == STATIC => bad(format!("no static role found for role name {name}")),
        None => Err(VaultError::Internal(format!(
            "no database connection is named {name:?}"
        ))),
        Some(Target::Root(_, config))
            if config.detail("username").is_empty()
                || !config.detail("connection_url").contains("{{password}}") =>
        {
            Err(VaultError::Internal(
                "rotation needs a username, and {{password}} in connection_url".to_owned(),
            ))
        }
        Some(target) => start(&cx, target).await,
    }
}

pub(super) const PERIODIC: Periodic = Periodic {
    interval: Duration::from_secs(2),
    start: || {
        Step::outside(async {
            Ok(vec![
                find_due(STATIC, String::new()),
                find_due(CONFIGS, String::new()),
                undropped::find_due(String::new()),
            ])
        })
    },
};

/// Plans the rotations of one page of `folder`, and the next page.
fn find_due(folder: &'static str, after: String) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, now| {
        // `sys/health` says why nothing rotates.
        let Ok(permit) = storage.permit().await else {
            return Ok(Vec::new());
        };
        let names = storage
            .list_page(folder, &Page::after(&after, ENTRIES_PER_STEP))
            .await?;
        let last = names.last().filter(|_| names.len() == ENTRIES_PER_STEP);
        let mut steps = Vec::from_iter(last.map(|last| find_due(folder, last.clone())));
        for path in names.iter().map(|name| format!("{folder}{name}")) {
            let Ok(Some((_, config))) = due(&*storage, &path, now).await else {
                continue;
            };
            let begin = Step::transaction(async move |storage: Arc<dyn Storage>, now| {
                match due(&*storage, &path, now).await? {
                    Some((target, _)) => Ok(vec![target.begin(&*storage, now, false).await?]),
                    None => Ok(Vec::new()),
                }
            });
            steps.push(Step::outside(async move {
                Ok(Vec::from_iter(
                    is_reachable(&config, permit).await.then_some(begin),
                ))
            }));
        }
        Ok(steps)
    })
}

/// The entry at `path` with its database, if its rotation is due.
async fn due(
    storage: &dyn Storage,
    path: &str,
    now: SystemTime,
) -> Result<Option<(Target, Arc<Config>)>, VaultError> {
    let Some(mut target) = Target::read(storage, path).await? else {
        return Ok(None);
    };
    let is_left = |it: &Pending| PATIENCE_SECONDS <= it.since.abs_diff(unix_seconds(now));
    let (is_due, database) = match (target.pending().as_ref().map(is_left), &target) {
        (is_left, Target::Root(name, _)) => (is_left == Some(true), name),
        (is_left, Target::Role(_, role)) => {
            let is_over = role
                .static_account
                .as_ref()
                .is_some_and(|it| it.ttl(now) == Some(0));
            (
                is_left.unwrap_or(is_over) && role.check_supported().is_ok(),
                &role.db_name,
            )
        }
    };
    if !is_due {
        return Ok(None);
    }
    let config = Config::require(storage, database).await?;
    // The restore report lists what Holdfast cannot rotate, so the log need not.
    Ok(config.dialect().is_ok().then_some((target, config)))
}

/// Counts the rotations that are pending, or due and not begun.
pub(super) async fn gauges(storage: Arc<dyn Storage>) -> Result<Vec<Gauge>, VaultError> {
    let (mut count, now) = (0, crate::logical::clock::now());
    for name in storage.list(CONFIGS).await? {
        let config = Config::get(&*storage, &config::path(&name)).await?;
        count += u32::from(config.is_some_and(|it| it.pending.is_some()));
    }
    for name in storage.list(STATIC).await? {
        let role = Role::find(&*storage, STATIC, &name).await?;
        let account = role.and_then(|it| it.static_account);
        count +=
            u32::from(account.is_some_and(|it| it.pending.is_some() || it.ttl(now) == Some(0)));
        tokio::task::consume_budget().await;
    }
    let gauge = |name, about, value| Gauge {
        name,
        about,
        label: None,
        value,
    };
    Ok(vec![
        gauge(
            "holdfast.database.pending_rotations",
            "Root and static passwords whose rotation is due or unfinished.",
            count.into(),
        ),
        gauge(
            "holdfast.database.undropped_accounts",
            "Revoked accounts that the database has not let Holdfast drop.",
            storage.list(UNDROPPED).await?.len() as f64,
        ),
    ])
}
