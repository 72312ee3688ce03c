//! A session with a database. Each operation opens its own.
//!
//! The database ends a session that is idle for [`IDLE_SECONDS`]. An operation connects first and
//! commits its intent second, so a node that is paused in between cannot act on it much later.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::config::{Config, Dialect};
use super::{mysql, postgresql};
use crate::crypto::Hash;
use crate::logical::{Permit, VaultError};

pub(super) const IDLE_SECONDS: u64 = 5;
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);

/// What a database said. It may quote a statement.
pub(super) struct Failure {
    pub(super) text: String,
    pub(super) kind: FailureKind,
}

#[derive(PartialEq)]
pub(super) enum FailureKind {
    WrongPassword,
    NoSuchUser,
    Other,
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self {
            text,
            kind: FailureKind::Other,
        }
    }
}

/// One dialect's side of a [`Connection`].
#[async_trait::async_trait]
pub(super) trait Driver: Send {
    /// `None` if the session may not look that up.
    async fn has_user(&mut self, name: &str) -> Result<Option<bool>, Failure>;
    /// In one transaction, where the database has those for accounts. It ends the session's use.
    async fn execute(&mut self, statements: &[Zeroizing<String>]) -> Result<(), Failure>;
    /// The revocation of a role that has no statements for it.
    async fn drop_user(&mut self, name: &str) -> Result<(), Failure>;
}

pub(super) struct Connection {
    driver: Box<dyn Driver>,
    _slot: OwnedSemaphorePermit,
}

impl Connection {
    pub(super) async fn open(config: &Config, _: Permit) -> Result<Self, VaultError> {
        let (dialect, slots) = (config.dialect()?, slots(config));
        let opening = async {
            let _slot = slots
                .acquire_owned()
                .await
                .map_err(|error| error.to_string())?;
            let mut refusal = Failure::from(String::new());
            for password in config.passwords() {
                let opened = match dialect {
                    Dialect::Postgresql => postgresql::open(config, password).await,
                    Dialect::Mysql => mysql::open(config, password).await,
                };
                match opened {
                    Ok(driver) => return Ok(Self { driver, _slot }),
                    Err(failure) if failure.kind == FailureKind::WrongPassword => refusal = failure,
                    Err(failure) => return Err(failure),
                }
            }
            Err(refusal)
        };
        bounded("connect to the database", &config.passwords(), opening).await
    }

    pub(super) async fn has_user(&mut self, name: &str) -> Result<Option<bool>, VaultError> {
        bounded("look up the user", &[], self.driver.has_user(name)).await
    }

    /// An error does not reveal `secret`.
    pub(super) async fn execute(
        &mut self,
        statements: &[Zeroizing<String>],
        secret: &str,
    ) -> Result<(), VaultError> {
        bounded(
            "execute a statement",
            &[secret],
            self.driver.execute(statements),
        )
        .await
    }

    /// Succeeds if the user is gone already.
    pub(super) async fn revoke(
        &mut self,
        name: &str,
        statements: &[Zeroizing<String>],
    ) -> Result<(), VaultError> {
        let revoking = async {
            let exists = self.driver.has_user(name).await?;
            let revoked = match statements {
                [] if exists == Some(false) => Ok(()),
                [] => self.driver.drop_user(name).await,
                // They may name the account differently, so they always run.
                _ => self.driver.execute(statements).await,
            };
            revoked.or_else(|it| {
                match exists.map_or(it.kind == FailureKind::NoSuchUser, |exists| !exists) {
                    true => Ok(()),
                    false => Err(it),
                }
            })
        };
        bounded("revoke the user", &[], revoking).await
    }
}

async fn bounded<T>(
    action: &str,
    secrets: &[&str],
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, VaultError> {
    let outcome = tokio::time::timeout(TIMEOUT, work).await;
    let outcome = outcome.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}").into()));
    outcome.map_err(|failure| {
        let secrets = secrets.iter().filter(|it| !it.is_empty());
        let text = secrets.fold(failure.text, |text, secret| {
            text.replace(secret, "[password]")
        });
        VaultError::Internal(format!("failed to {action}: {text}"))
    })
}

/// Whether the database has just accepted a session. Background work asks this first, so that a
/// database that does not respond holds up a round for a second at most.
pub(super) async fn is_reachable(config: &Arc<Config>, permit: Permit) -> bool {
    /// Until when callers wait for it, and then its verdict and when that ends.
    type Probe = (Instant, watch::Receiver<Option<(bool, Instant)>>);
    static PROBES: Mutex<BTreeMap<Vec<u8>, Probe>> = Mutex::new(BTreeMap::new());
    let start = || {
        let (config, (sender, receiver)) = (Arc::clone(config), watch::channel(None));
        tokio::spawn(async move {
            let opened = Connection::open(&config, permit).await.map(drop);
            if let Err(error) = &opened {
                tracing::warn!(%error, "failed to rotate a database password; will retry");
            }
            sender.send_replace(Some((
                opened.is_ok(),
                Instant::now() + Duration::from_secs(5),
            )));
        });
        (Instant::now() + Duration::from_secs(1), receiver)
    };
    let account = [config.detail("connection_url"), config.detail("username")].join("\0");
    let (deadline, mut verdict) = {
        let mut probes = PROBES.lock().unwrap_or_else(PoisonError::into_inner);
        probes
            .retain(|_, (_, verdict)| verdict.borrow().is_none_or(|(_, end)| Instant::now() < end));
        probes
            .entry(Hash::Sha256.digest(account.as_bytes()))
            .or_insert_with(start)
            .clone()
    };
    let found = tokio::time::timeout_at(deadline, verdict.wait_for(Option::is_some)).await;
    matches!(found, Ok(Ok(verdict)) if verdict.is_some_and(|(is_open, _)| is_open))
}

/// Each database has its own limit, so one that hangs does not delay the others.
fn slots(config: &Config) -> Arc<Semaphore> {
    static LIMITS: Mutex<BTreeMap<Vec<u8>, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());
    let key = Hash::Sha256.digest(config.detail("connection_url").as_bytes());
    let mut limits = LIMITS.lock().unwrap_or_else(PoisonError::into_inner);
    limits.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        let limit = Arc::new(Semaphore::new(config.connections_max()));
        limits.retain(|_, limit| 0 < limit.strong_count());
        limits.insert(key, Arc::downgrade(&limit));
        limit
    })
}
