//! The queue of challenges that clients have accepted, and the work that empties it.
//!
//! An entry is committed with the challenge's change of status and deleted with its result. A new
//! leader therefore repeats whatever its predecessor left unfinished, which does no harm.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::account::Account;
use super::authorization::{Authorization, Challenge, Status};
use super::config::Config;
use super::limits::{
    self, QUEUED_PER_ACCOUNT_MAX, QUEUED_VALIDATIONS_MAX, RUNNING_PER_ACCOUNT_MAX,
    RUNNING_VALIDATIONS_MAX,
};
use super::network::Network;
use super::probe::{Method, Probe};
use super::problem::{Kind, Outcome, Problem};
use super::request::Call;
use super::seconds_text;
use crate::logical::{Page, Periodic, Permit, Step, Storage, VaultError};
use crate::stored::{Stored, decode, time_text};

pub(super) const QUEUE: &str = "acme/validations/";
/// Before each further attempt. Together they stay below the time for which clients poll.
const PAUSES: [Duration; 3] = [
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];
/// Such an attempt is not counted, so on a full disk it is repeated until the order expires.
const PAUSE_AFTER_FAILED_COMMIT: Duration = Duration::from_secs(30);
/// How soon a running round notices a new entry.
const POLL: Duration = Duration::from_millis(250);

/// Accepting a challenge starts a round at once. A round lasts until the queue is empty.
pub(crate) const VALIDATION: Periodic = Periodic {
    interval: Duration::from_secs(15),
    start: || Round::new().poll(),
};

#[derive(Serialize, Deserialize)]
struct Validation {
    account: String,
    authorization: String,
    challenge_type: Method,
    token: String,
    thumbprint: String,
    initiated: String,
    #[serde(default)]
    retry_count: usize,
    /// Only Holdfast has this.
    #[serde(default)]
    is_established: bool,
}

impl Stored for Validation {
    const KIND: &str = "an ACME validation";
}

pub(super) async fn enqueue(
    call: &Call<'_>,
    account: &Account,
    authorization: &Authorization,
    challenge: &Challenge,
) -> Outcome<()> {
    let storage = call.cx.storage();
    storage
        .permit()
        .await
        .map_err(Kind::Unauthorized.if_refused())?;
    let limit = QUEUED_VALIDATIONS_MAX / if account.is_established() { 1 } else { 2 };
    let own = Page {
        from: account.id.clone(),
        limit: QUEUED_PER_ACCOUNT_MAX,
    };
    let own = storage.list_page(QUEUE, &own).await?;
    let last = own.get(QUEUED_PER_ACCOUNT_MAX - 1);
    if last.is_some_and(|it| account_of(it) == account.id)
        || limits::is_full(storage, QUEUE, limit).await?
    {
        return Kind::RateLimited.because("too many challenges are waiting for their validation");
    }
    let validation = Validation {
        account: account.id.clone(),
        authorization: authorization.id.clone(),
        challenge_type: challenge.method,
        token: challenge.token().to_owned(),
        thumbprint: call.key.thumbprint(),
        initiated: time_text(call.cx.now()),
        retry_count: 0,
        is_established: account.is_established(),
    };
    let name = format!(
        "{}_{}-{}",
        account.id,
        authorization.id,
        challenge.method.name()
    );
    validation.put(storage, &[QUEUE, &name].concat());
    Ok(())
}

/// An entry that OpenBao has named counts as an account of its own.
fn account_of(name: &str) -> &str {
    name.split('_').next().unwrap_or(name)
}

/// The name of an entry of the queue, and how its attempt has ended.
type Attempt = (String, Result<(), Problem>);

/// Dropping it, as a deposed leader does, ends all attempts.
struct Round {
    /// The share of `running` for accounts that are not established.
    newcomers: Arc<Semaphore>,
    running: JoinSet<Attempt>,
    /// The entries that are not due: each with the end of its pause, or `None` during an attempt.
    held: HashMap<String, Option<Instant>>,
}

impl Round {
    fn new() -> Self {
        Self {
            newcomers: Arc::new(Semaphore::new(RUNNING_VALIDATIONS_MAX / 2)),
            running: JoinSet::new(),
            held: HashMap::new(),
        }
    }

    /// Starts the attempts that are due. It writes nothing, so no conflict can end the round.
    fn poll(mut self) -> Step {
        Step::transaction(async move |storage: Arc<dyn Storage>, now| {
            let page = Page {
                limit: 2 * QUEUED_VALIDATIONS_MAX,
                ..Page::ALL
            };
            let names = storage.list_page(QUEUE, &page).await?;
            if names.is_empty() {
                return Ok(Vec::new());
            }
            let config = Config::read(&*storage).await?;
            let permit = match config.check_enforceable().and(storage.permit().await) {
                Ok(permit) if config.enabled => permit,
                Ok(_) | Err(VaultError::BadRequest(_)) => return Ok(Vec::new()),
                Err(error) => return Err(error),
            };
            self.held
                .retain(|_, end| end.is_none_or(|end| Instant::now() < end));
            let network = Arc::new(config.network()?);
            let mut running = HashMap::<String, usize>::new();
            for (name, _) in self.held.iter().filter(|it| it.1.is_none()) {
                *running.entry(account_of(name).to_owned()).or_default() += 1;
            }
            for name in names {
                let own = running.entry(account_of(&name).to_owned()).or_default();
                let has_room =
                    self.running.len() < RUNNING_VALIDATIONS_MAX && *own < RUNNING_PER_ACCOUNT_MAX;
                if has_room && !self.held.contains_key(&name) {
                    *own += 1;
                    let found = pending(&*storage, &name, now).await?;
                    self.start(name, found, permit, Arc::clone(&network));
                }
            }
            Ok(vec![self.wait()])
        })
    }

    fn start(
        &mut self,
        name: String,
        found: Option<(Validation, Authorization)>,
        permit: Permit,
        network: Arc<Network>,
    ) {
        let is_newcomer = found.as_ref().is_some_and(|it| !it.0.is_established);
        let share = is_newcomer.then(|| Arc::clone(&self.newcomers).try_acquire_owned());
        let Ok(share) = share.transpose() else {
            self.held.insert(name, Some(Instant::now() + PAUSES[0]));
            return;
        };
        self.held.insert(name.clone(), None);
        self.running.spawn(async move {
            let (_share, Some((validation, authorization))) = (share, found) else {
                return (
                    name,
                    Err(Kind::Malformed.problem("the challenge is obsolete")),
                );
            };
            let probe = Probe {
                method: validation.challenge_type,
                host: authorization.identifier.value,
                token: validation.token,
                thumbprint: validation.thumbprint,
            };
            (name, probe.run(permit, &network).await)
        });
    }

    fn wait(mut self) -> Step {
        Step::outside(async move {
            if self.running.is_empty() {
                sleep(POLL).await;
            }
            let first = timeout(POLL, self.running.join_next()).await.ok().flatten();
            let ended = first
                .into_iter()
                .chain(std::iter::from_fn(|| self.running.try_join_next()));
            let ended = Vec::from_iter(ended.flatten());
            Ok(self.record(ended))
        })
    }

    /// Stores one result after the other. A conflict must not end the round, so it continues in a
    /// step beside each transaction. The entry is then still queued, and gets another attempt.
    fn record(mut self, mut ended: Vec<Attempt>) -> Vec<Step> {
        let Some((name, result)) = ended.pop() else {
            return vec![self.poll()];
        };
        let ((sender, pause), stored_name) = (oneshot::channel(), name.clone());
        let store = Step::transaction(async move |storage: Arc<dyn Storage>, now| {
            let pause = store_result(&*storage, &stored_name, result, now).await?;
            Ok(vec![Step::outside(async move {
                let _ = sender.send(pause);
                Ok(Vec::new())
            })])
        });
        let go_on = Step::outside(async move {
            let pause = pause.await.unwrap_or(PAUSE_AFTER_FAILED_COMMIT);
            self.held.insert(name, Some(Instant::now() + pause));
            Ok(self.record(ended))
        });
        vec![go_on, store]
    }
}

/// A queued validation with its authorization, unless that has ended or either is unreadable.
async fn pending(
    storage: &dyn Storage,
    name: &str,
    now: SystemTime,
) -> Result<Option<(Validation, Authorization)>, VaultError> {
    let stored = storage.get_for_update(&[QUEUE, name].concat()).await?;
    let Some(Ok(validation)) = stored.map(|it| decode::<Validation>(&it)) else {
        return Ok(None);
    };
    let path = Authorization::path(&validation.account, &validation.authorization);
    let stored = storage.get_for_update(&path).await?;
    let authorization = stored.and_then(|it| decode::<Authorization>(&it).ok());
    let authorization = authorization.filter(|it| it.present_status(now) == Status::Pending);
    Ok(authorization.map(|it| (validation, it)))
}

/// Returns the pause before the next attempt.
async fn store_result(
    storage: &dyn Storage,
    name: &str,
    result: Result<(), Problem>,
    now: SystemTime,
) -> Result<Duration, VaultError> {
    let path = [QUEUE, name].concat();
    let Some((mut validation, mut authorization)) = pending(storage, name, now).await? else {
        storage.delete(&path);
        return Ok(Duration::ZERO);
    };
    let pause = PAUSES
        .get(validation.retry_count)
        .filter(|_| result.is_err());
    let status = match pause {
        Some(_) => Status::Processing,
        None if result.is_ok() => Status::Valid,
        None => Status::Invalid,
    };
    let mut challenges = authorization.challenges.iter_mut();
    if let Some(challenge) = challenges.find(|it| it.method == validation.challenge_type) {
        challenge.status = status;
        challenge.validated = result
            .as_ref()
            .map(|()| seconds_text(now))
            .unwrap_or_default();
        challenge.error = result.err().map(|it| it.document());
    }
    if pause.is_some() {
        validation.retry_count += 1;
        validation.put(storage, &path);
    } else {
        authorization.status = status;
        storage.delete(&path);
    }
    authorization.store(storage);
    Ok(pause.copied().unwrap_or_default())
}
