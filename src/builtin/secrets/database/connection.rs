//! A session with a database. Each operation opens its own.
//!
//! The database ends a session that is idle for [`IDLE_SECONDS`]. An operation connects first and
//! commits its intent second, so a node that is paused in between cannot act on it much later.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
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

#[derive(Clone, Copy, PartialEq)]
pub(super) enum FailureKind {
    WrongPassword,
    /// The password is right, but the account may not use the database or run the statement.
    NoAccess,
    NoSuchUser,
    /// The account has or had the password that a statement sets.
    ReusedPassword,
    /// The database has answered that the statement had no effect.
    Refused,
    /// The outcome is unknown.
    Other,
}

impl Failure {
    /// The database's reason if it has refused, which a retry would not change.
    pub(super) fn into_refusal(self) -> Result<String, Self> {
        match self.kind {
            FailureKind::Refused | FailureKind::NoAccess | FailureKind::WrongPassword => {
                Ok(self.text)
            }
            _ => Err(self),
        }
    }
}

impl From<Failure> for VaultError {
    fn from(failure: Failure) -> Self {
        Self::Internal(failure.text)
    }
}

/// What a revocation could not do. The account can no longer log in, so its lease ends.
#[derive(Default)]
pub(super) struct Remains {
    pub(super) undropped: Option<Undropped>,
    /// Why the account's sessions may still be open.
    pub(super) sessions: Option<String>,
}

/// An account that can no longer log in, and that the database would not drop.
pub(super) struct Undropped {
    /// Tells it from a later account of the same name.
    pub(super) id: u32,
    pub(super) reason: String,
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
    /// A warning, if revocations would leave an account's sessions open.
    async fn missing_right(&mut self) -> Option<&'static str> {
        None
    }
    /// In one transaction, where the database has those for accounts. It ends the session's use.
    async fn execute(&mut self, statements: &[Zeroizing<String>]) -> Result<(), Failure>;
    /// Ends the account's login and sessions, and then runs `statements`, or drops the account if
    /// there are none. They may name the account differently, so they run even if it is unknown.
    async fn revoke(
        &mut self,
        name: &str,
        statements: &[Zeroizing<String>],
    ) -> Result<Remains, Failure>;
    /// Drops an [`Undropped`] account. Succeeds if it is gone, or somebody has let it log in again.
    async fn drop_again(&mut self, _name: &str, _id: u32) -> Result<(), Failure> {
        Ok(())
    }
}

pub(super) struct Connection {
    driver: Box<dyn Driver>,
    _slot: OwnedSemaphorePermit,
}

impl Connection {
    pub(super) async fn open(config: &Config, _: Permit) -> Result<Self, Failure> {
        let dialect = config.dialect().map_err(|error| error.to_string())?;
        let opening = async {
            let slot = slots(config).acquire_owned().await;
            let _slot = slot.map_err(|error| error.to_string())?;
            let mut refusal = None;
            for password in config.passwords() {
                let opened = match dialect {
                    Dialect::Postgresql => postgresql::open(config, password).await,
                    Dialect::Mysql => mysql::open(config, password).await,
                };
                match opened {
                    Ok(driver) => return Ok(Self { driver, _slot }),
                    Err(it) if it.kind == FailureKind::WrongPassword => refusal.get_or_insert(it),
                    Err(failure) => return Err(failure),
                };
            }
            Err(refusal.expect("a connection has a password"))
        };
        bounded("connect to the database", &config.passwords(), opening).await
    }

    pub(super) async fn has_user(&mut self, name: &str) -> Result<Option<bool>, Failure> {
        bounded("look up the user", &[], self.driver.has_user(name)).await
    }

    pub(super) async fn missing_right(&mut self) -> Result<Option<&'static str>, Failure> {
        let checking = async { Ok(self.driver.missing_right().await) };
        bounded("check the account's rights", &[], checking).await
    }

    /// An error does not reveal `secret`.
    pub(super) async fn execute(
        &mut self,
        statements: &[Zeroizing<String>],
        secret: &str,
    ) -> Result<(), Failure> {
        let quoted = Zeroizing::new(secret.replace('\'', "''"));
        let executing = self.driver.execute(statements);
        bounded("execute a statement", &[secret, &quoted], executing).await
    }

    /// Succeeds if the user is gone already.
    pub(super) async fn revoke(
        &mut self,
        name: &str,
        statements: &[Zeroizing<String>],
    ) -> Result<Remains, Failure> {
        bounded("revoke the user", &[], self.driver.revoke(name, statements)).await
    }

    pub(super) async fn drop_again(&mut self, name: &str, id: u32) -> Result<(), Failure> {
        bounded("drop the user", &[], self.driver.drop_again(name, id)).await
    }
}

/// Whether a rotation from `old` to `new` has taken effect; `None` if logins from this host do not
/// tell. The old password goes first, because failed logins can lock an account.
pub(super) async fn is_rotated(
    (config, username): (&Config, &str),
    (old, new): (&str, &str),
    permit: Permit,
) -> Option<bool> {
    let admits = async |password: &str| {
        let opened = Connection::open(&config.as_user(username, password)?, permit).await;
        match opened.err().map(|it| it.kind) {
            None | Some(FailureKind::NoAccess) => Some(true),
            Some(FailureKind::WrongPassword) => Some(false),
            _ => None,
        }
    };
    match admits(old).await? {
        true => Some(false),
        false => admits(new).await?.then_some(true),
    }
}

async fn bounded<T>(
    action: &str,
    secrets: &[&str],
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    // The MySQL client panics at some malformed packets, such as an unreadable public key.
    let work = AssertUnwindSafe(work).catch_unwind();
    let failure = match tokio::time::timeout(TIMEOUT, work).await {
        Ok(Ok(Ok(result))) => return Ok(result),
        Ok(Ok(Err(failure))) => failure,
        Ok(Err(_)) => "the database sent a malformed response".to_owned().into(),
        Err(_) => format!("no response within {TIMEOUT:?}").into(),
    };
    let secrets = secrets.iter().filter(|it| !it.is_empty());
    let text = secrets.fold(failure.text, |text, it| text.replace(it, "[password]"));
    Err(Failure {
        text: format!("failed to {action}: {text}"),
        kind: failure.kind,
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
            if let Err(Failure { text: error, .. }) = &opened {
                tracing::warn!(%error, "failed to rotate a password or drop an account; will retry");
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
