//! The joiner's side of the join protocol.
//!
//! 1. The node requests a challenge from all targets and holds the first valid one. It includes the
//!    leader's seal configuration, which gives the threshold.
//! 2. Operators submit key shares. At the threshold they decrypt the challenge.
//! 3. The leader admits the node for its answer, and returns the peers and the peer keyring. Raft
//!    starts, storage arrives, and the same key opens it.
//!
//! With an auto seal the key service decrypts the challenge, and step 2 is skipped.
//!
//! The node requests a new challenge with the first share, and if its answer fails, as after a
//! change of leader. A removed member rejoins in the same way, on request. It quarantines its data
//! only once it has the shares, so only their holders can reset a node.
//!
//! `Joiner` talks to the leader and holds the challenge. `Seal` starts Raft and opens storage.

mod advertised;
mod answer;
mod founder;
mod lockout;
mod neighbours;
mod rediscovery;
mod request;
mod search;
mod status;

pub(super) use answer::{STORAGE_POLL, given_up};
pub(super) use search::Challenge;
pub use search::{LeaderApi, LeaderApiError, MemberSeal};
pub use status::JoinFailure;

use std::sync::{Arc, Mutex};

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::AbortHandle;

use crate::barrier::UnsealKey;
use crate::logical::bad;
use crate::physical::parts::Lifecycle;
use crate::vault::events::{Event, Subscriber};
use crate::vault::printable::shown;
use crate::vault::storage::Storage;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{JoinTarget, Result, VaultError, VaultOptions, lock};
use status::JoinTrace;

/// The limit of concurrent join requests, which are unauthenticated.
const JOINS_MAX: usize = 8;

pub(super) struct Joiner {
    storage: Arc<Storage>,
    backend: Arc<dyn Lifecycle>,
    options: Arc<VaultOptions>,
    leader_api: Arc<dyn LeaderApi>,
    state: Mutex<JoinState>,
    trace: Mutex<JoinTrace>,
    /// The configuration's `retry_join` stanzas.
    stanzas: Mutex<Vec<JoinTarget>>,
    searches: Semaphore,
    self_init: Mutex<Option<founder::SelfInit>>,
    lockout: Mutex<Option<String>>,
}

#[derive(Default)]
struct JoinState {
    join: Option<HeldJoin>,
    /// The node has the key, and the rest of the join needs no operator.
    joining: bool,
}

/// A challenge waiting for shares.
#[derive(Clone)]
pub(crate) struct HeldJoin {
    seal_config: SealConfig,
    targets: Arc<[JoinTarget]>,
    from: JoinTarget,
    challenge: Vec<u8>,
    /// Under an auto seal, the recovery key as the leader stores it.
    wrapped_key: Option<Vec<u8>>,
    /// No operator supplies shares.
    pub(crate) is_automatic: bool,
    non_voter: bool,
    retry: bool,
    /// Distinguishes this join from earlier and later ones.
    identity: Arc<()>,
}

impl Subscriber for Joiner {
    fn on_event(&self, event: Event) {
        match event {
            Event::Sealed => *lock(&self.state) = JoinState::default(),
            Event::Unsealed => self.forget_challenge(),
            _ => {}
        }
    }
}

impl Joiner {
    pub(super) fn new(storage: &Arc<Storage>, leader_api: Arc<dyn LeaderApi>) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            backend: Arc::clone(storage.backend()),
            options: Arc::clone(storage.options()),
            leader_api,
            state: Mutex::default(),
            trace: Mutex::default(),
            stanzas: Mutex::default(),
            searches: Semaphore::new(JOINS_MAX),
            self_init: Mutex::default(),
            lockout: Mutex::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let task = ("rediscovery", When::Unsealed, Wake::Every(TICK));
        tasks.spawn(task, self, |joiner, state| {
            Box::pin(joiner.rediscover(state))
        });
    }

    pub(super) fn set_stanzas(&self, targets: Vec<JoinTarget>) {
        *lock(&self.stanzas) = targets;
    }

    /// Admits a request to join that does not retry.
    pub(super) fn admit(&self, non_voter: bool) -> Result<SemaphorePermit<'_>> {
        let permit = self.searches.try_acquire();
        let permit =
            permit.map_err(|_| VaultError::TooMany("too many concurrent join requests"))?;
        lock(&self.trace).non_voter = non_voter;
        Ok(permit)
    }

    /// Records the task that `spawn` starts. Requests need no token, so each `requested` task
    /// replaces the one before it.
    pub(super) fn begin_retrying(
        &self,
        non_voter: bool,
        requested: bool,
        spawn: impl FnOnce() -> AbortHandle,
    ) {
        let mut trace = lock(&self.trace);
        (trace.retrying, trace.non_voter) = (true, non_voter);
        let task = spawn();
        let earlier = requested.then(|| trace.requested.replace(task));
        drop(trace);
        earlier.flatten().inspect(AbortHandle::abort);
    }

    pub(super) fn end_retrying(&self) {
        lock(&self.trace).retrying = false;
    }

    pub(super) fn is_joining(&self) -> bool {
        lock(&self.state).joining
    }

    /// Whether a challenge is held or being answered.
    pub(super) fn has_challenge(&self) -> bool {
        let state = lock(&self.state);
        state.joining || state.join.is_some()
    }

    /// The seal of the cluster whose challenge is held.
    pub(super) fn seal_config(&self) -> Option<SealConfig> {
        Some(lock(&self.state).join.as_ref()?.seal_config.clone())
    }

    /// The address of the leader whose challenge is held, if this node is in no cluster.
    pub(crate) fn awaited_leader(&self) -> Option<String> {
        let state = lock(&self.state);
        let held = state.join.as_ref().filter(|_| !self.storage.has_joined())?;
        Some(shown(&held.from.leader_api_addr))
    }

    /// Holds `challenge`. Returns its key if no operator is needed, which `is_empty` allows.
    pub(super) fn hold(
        &self,
        challenge: Challenge,
        (targets, non_voter, retry): Attempt,
        is_empty: bool,
    ) -> Result<Option<UnsealKey>> {
        let (wrapped_key, key) = challenge.recovery.map(|it| (it.wrapped, it.key)).unzip();
        let key = key.filter(|_| is_empty);
        let mut state = lock(&self.state);
        if state.joining {
            return Ok(None);
        }
        if let Some(held) = &state.join
            && held.from != challenge.from
            && held.targets != targets
        {
            // Join requests are unauthenticated, so a later one must not displace the first.
            let leader = shown(&held.from.leader_api_addr);
            return bad(format!(
                "failed to join raft cluster: this node already holds a challenge from {leader}: \
                 provide the unseal keys, or restart it to join another cluster"
            ));
        }
        tracing::info!(
            leader = shown(&challenge.from.leader_api_addr),
            "received a join challenge"
        );
        state.join = Some(HeldJoin {
            seal_config: challenge.seal_config,
            targets,
            from: challenge.from,
            challenge: challenge.sealed,
            wrapped_key,
            is_automatic: key.is_some(),
            non_voter,
            retry,
            identity: Arc::default(),
        });
        state.joining = key.is_some();
        Ok(key)
    }

    /// Drops the challenge, unless it is being answered.
    pub(super) fn forget_challenge(&self) {
        let mut state = lock(&self.state);
        if !state.joining {
            state.join = None;
        }
    }

    /// Stops answering a leader that does not admit this node, and returns whether it did. A
    /// challenge that needs shares stays held. A node that already runs Raft continues.
    pub(super) fn give_up(&self) -> bool {
        let mut state = lock(&self.state);
        let gives_up = state.joining && self.backend.cluster_id().is_none();
        if gives_up {
            state.joining = false;
            state.join.take_if(|join| join.is_automatic);
            // The attempt in progress must not take a later join for its own.
            if let Some(join) = &mut state.join {
                join.identity = Arc::default();
            }
        }
        gives_up
    }
}

/// The targets, whether to join as a non-voter, and whether to retry.
pub(super) type Attempt = (Arc<[JoinTarget]>, bool, bool);
