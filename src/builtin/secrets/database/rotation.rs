//! Rotates the passwords of connections and static roles, without ever losing one.
//!
//! The new password is committed as pending before the database hears of it. Until a second commit
//! makes it current, every attempt sets that same password, whichever node makes it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::config::{self, CONFIGS, Config, Dialect};
use super::connection::{Connection, is_reachable};
use super::roles::{Role, STATIC};
use super::statements::listed;
use crate::logical::{Context, Gauge, Page, Periodic, Reply, Step, Storage, VaultError, bad};
use crate::stored::{Stored, time_text, unix_seconds};

/// How long the periodic work leaves a pending password to the attempt that made it.
const PATIENCE_SECONDS: u64 = 5;
const ENTRIES_PER_STEP: usize = 256;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) password: Zeroizing<String>,
    /// Seconds since 1970.
    since: u64,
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

    /// Stores a pending password unless there is one, and returns the step that sets it.
    async fn begin(mut self, storage: &dyn Storage, now: SystemTime) -> Result<Step, VaultError> {
        let permit = storage.permit().await?;
        let (config, username, mut templates) = match &self {
            Self::Root(_, config) => {
                let templates = listed(&config.root_credentials_rotate_statements);
                (
                    Arc::new(Config::clone(config)),
                    config.detail("username").to_owned(),
                    templates,
                )
            }
            Self::Role(name, role) => {
                let config = Config::require(storage, &role.db_name).await?;
                config.check_allows(name).and(role.check_supported())?;
                let username = role.static_account.as_ref().map(|it| it.username.clone());
                (
                    config,
                    username.unwrap_or_default(),
                    role.statements("rotation_statements"),
                )
            }
        };
        if templates.is_empty() {
            templates.push(match config.dialect()? {
                Dialect::Postgresql => {
                    r#"ALTER ROLE "{{name}}" WITH PASSWORD '{{password}}'"#.to_owned()
                }
                Dialect::Mysql => {
                    "ALTER USER '{{name}}'@'%' IDENTIFIED BY '{{password}}'".to_owned()
                }
            });
        }
        let password = match self.pending() {
            Some(pending) => pending.password.clone(),
            none => {
                let password = config.new_password()?;
                *none = Some(Pending {
                    password: password.clone(),
                    since: unix_seconds(now),
                });
                self.put(storage);
                password
            }
        };
        let statements = config.fill(&templates, &username, &password, "")?;
        let attempt = Attempt {
            path: self.path(),
            password,
            statements,
        };
        Ok(Step::outside(async move {
            Ok(vec![
                attempt.confirm(
                    Connection::open(&config, permit)
                        .await
                        .map_err(still_pending)?,
                ),
            ])
        }))
    }
}

fn still_pending(error: VaultError) -> VaultError {
    VaultError::Internal(format!(
        "{error}; the rotation stays pending, and Holdfast retries it"
    ))
}

struct Attempt {
    path: String,
    password: Zeroizing<String>,
    statements: Vec<Zeroizing<String>>,
}

impl Attempt {
    /// The target, if this attempt's password is still its pending one.
    async fn target(&self, storage: &dyn Storage) -> Result<Option<Target>, VaultError> {
        let mut target = Target::read(storage, &self.path).await?;
        let pending = target.as_mut().and_then(|it| it.pending().clone());
        Ok(target.filter(|_| pending.is_some_and(|it| it.password == self.password)))
    }

    /// Connecting may have taken long enough for another node to finish, and rotate again.
    fn confirm(self, mut connection: Connection) -> Step {
        Step::transaction(async move |storage: Arc<dyn Storage>, _| {
            storage.permit().await?;
            let is_wanted = self.target(&*storage).await?.is_some();
            let setting = async move {
                connection
                    .execute(&self.statements, &self.password)
                    .await
                    .map_err(still_pending)?;
                Ok(vec![self.finish()])
            };
            Ok(Vec::from_iter(is_wanted.then(|| Step::outside(setting))))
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
            Ok(Vec::new())
        })
    }
}

/// Stores `target` and rotates its password while the client waits.
pub(super) async fn start(cx: &Context, target: Target) -> Result<Reply, VaultError> {
    target.put(cx.storage());
    Ok(Reply::Steps(
        target.begin(cx.storage(), cx.now()).await?,
        Box::default(),
    ))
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
                    Some((target, _)) => Ok(vec![target.begin(&*storage, now).await?]),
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
    Ok(vec![Gauge {
        name: "holdfast.database.pending_rotations",
        about: "Root and static passwords whose rotation is due or unfinished.",
        label: None,
        value: count.into(),
    }])
}
