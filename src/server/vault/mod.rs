//! What a request means: init, unseal, who is active, mounts, tokens, KV.
//! `http` parses; this decides; `barrier` encrypts; `physical` keeps.
//!
//! The life of a [`Vault`]:
//!
//! ```text
//! uninitialised ──init──► sealed ──shares──► unsealed: standby ◄──► active
//!       │                   ▲  ▲                          │
//!       └──join: challenge──┘  └── seal, foreign restore ─┘
//! ```
//!
//! A sealed node takes no part in raft (D-010): unsealing starts the backend,
//! sealing stops it. Active is whoever leads.
//!
//! Invariants: key material is held only inside `seal_state::Unsealed` and
//! the shares given so far; every answer to a client is computed from one
//! confirmed picture of storage, whose keyring was checked against the one
//! held. What it must never do: trust the clock for order, or log a secret.

mod api;
mod auto_seal;
mod backup;
mod client;
mod cluster;
mod compression;
mod controls;
mod identity;
mod leases;
mod lifecycle;
mod metrics;
mod mounts;
mod pipeline;
mod policies;
mod problems;
mod replication;
mod settings;
mod storage;
mod system;
mod tokens;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use arc_swap::{ArcSwap, ArcSwapOption};
use serde_json::{Map, Value};

use crate::barrier;
use crate::logical::object;
use crate::membership::timestamp::Timestamp;
use crate::membership::{self, AutopilotConfig, ChallengeKey};
use crate::physical::Backend;
use crate::physical::measure::Series;
use backup::loaded_snapshot::SnapshotSlot;
use backup::restore_status::RestoreTrace;
use cluster::join::JOINS_MAX;
use cluster::join_leader::Rate;
use cluster::join_status::JoinTrace;
use cluster::peer_keyring::PeerKeyringState;
use leases::clock::Clock;
use leases::expiry::Expiry;
use lifecycle::active::ActiveState;
use lifecycle::consent::Consents;
use lifecycle::seal_state::{SealState, Unsealed};
use pipeline::{Logins, WriteQueues};
use tokens::UseLocks;

pub use crate::logical::{Method, Request, Response, Shape, VaultError};
pub use api::*;
pub use auto_seal::AutoSealStatus;
#[doc(hidden)]
pub use auto_seal::{Seals, Wrapper};
pub use backup::scratch::{Scratch, ScratchError};
pub use backup::snapshots::{AcceptedSnapshot, PreparedSnapshot, SnapshotSource};
#[doc(hidden)]
pub use client::{client_address, with_client_address};
pub use cluster::join_search::{LeaderApi, LeaderApiError, MemberSeal};
pub use cluster::join_status::JoinFailure;
#[doc(hidden)]
pub use cluster::takeover::bootstrap_with_share;
#[doc(hidden)]
pub use controls::audit::{AuditDevice, AuditSettings};
pub use lifecycle::migration::{MIGRATION, refuse_migrating};
#[doc(hidden)]
pub use pipeline::Exchange;
#[doc(hidden)]
pub use problems::problems;
#[doc(hidden)]
pub use settings::{Settings, UserLockout};
#[doc(hidden)]
pub use system::Endpoint;
pub use system::wrapping::wrap_ttl;

/// The OpenBao version whose API is answered: clients gate features on it.
pub const COMPATIBLE_VERSION: &str = "2.7.2";

/// What a vault is told about its node.
#[derive(Clone, Debug, Default)]
pub struct VaultOptions {
    /// Reported version; [`COMPATIBLE_VERSION`] when empty.
    pub version: String,
    /// Reported storage type; `raft` when empty.
    pub storage_type: String,
    /// Name of a cluster initialised here; random when absent.
    pub cluster_name: Option<String>,
    /// URL of this node's API, for redirects and status.
    pub api_address: String,
    /// `host:port` under which peers reach this node.
    pub cluster_address: String,
    /// Whether a joiner may be sent the peers' keyring in the clear over plain
    /// HTTP from another machine.
    pub plain_keyring_over_http: bool,
    /// For how long a key of the peers' TLS is used; 24 hours when zero.
    pub keyring_rotation_period: Duration,
    /// Servers that must be there, this one among them, before one of them may
    /// found a cluster; 0: it need not see any.
    pub bootstrap_expect: usize,
    /// Whether the node has no policy about the members while it leads.
    pub autopilot_is_off: bool,
}

/// What a vault needs from outside and a test replaces.
pub struct VaultParts {
    /// Talks to a leader's API on behalf of a joiner.
    pub leader_api: Arc<dyn LeaderApi>,
    /// Makes the peer TLS keyring of a new cluster (`core/raft/tls` JSON).
    pub generate_peer_keyring: fn() -> Vec<u8>,
    /// Room for what is too large for memory.
    pub scratch: Arc<Scratch>,
}

/// One node's vault.
pub struct Vault {
    backend: Arc<dyn Backend>,
    options: VaultOptions,
    parts: VaultParts,
    this: Weak<Self>,
    // Taken by whatever seals, unseals, initialises or joins; never by reads.
    lifecycle: tokio::sync::Mutex<()>,
    // Held by the one `init` under way, before it takes the lock above.
    init_turn: tokio::sync::Mutex<()>,
    seal_state: Mutex<SealState>,
    auto_seal: Mutex<auto_seal::AutoSealState>,
    // Taken before `lifecycle`.
    auto_seal_turn: tokio::sync::Mutex<()>,
    unsealed: ArcSwapOption<Unsealed>,
    active_state: Mutex<ActiveState>,
    challenge_key: ChallengeKey,
    join_trace: Mutex<JoinTrace>,
    // What the configuration says of the cluster to join.
    join_stanzas: Mutex<Vec<JoinTarget>>,
    joins: tokio::sync::Semaphore,
    challenge_rate: Mutex<Rate>,
    restore_trace: Arc<Mutex<RestoreTrace>>,
    loaded_snapshot: SnapshotSlot,
    // For how long members have not been heard of, while this node leads.
    member_silence: Series,
    peer_keyring: Mutex<PeerKeyringState>,
    consents: Mutex<Consents>,
    // Held while the stored policy is read and put in force.
    autopilot_turn: tokio::sync::Mutex<()>,
    // The configuration file's policy, until storage holds one.
    autopilot_initial: AutopilotConfig,
    // What tokens live by.
    clock: Clock,
    // What ends by itself, while this node is active.
    expiry: Expiry,
    use_locks: UseLocks,
    tidy_turn: tokio::sync::Mutex<()>,
    logins: Logins,
    controls: controls::ControlCache,
    write_queues: WriteQueues,
    replication: replication::Replication,
    settings: ArcSwap<Settings>,
}

impl Vault {
    /// A sealed vault over `backend`; watches leadership and restores from a
    /// task on the current tokio runtime for as long as it lives.
    #[must_use]
    pub fn with_parts(
        backend: Arc<dyn Backend>,
        options: VaultOptions,
        parts: VaultParts,
    ) -> Arc<Self> {
        let autopilot_initial = backend.autopilot();
        let active_state = ActiveState::of(&backend.leadership().borrow());
        let vault = Arc::new_cyclic(|this| Self {
            autopilot_initial,
            backend,
            options: options.completed(),
            parts,
            this: Weak::clone(this),
            lifecycle: tokio::sync::Mutex::default(),
            init_turn: tokio::sync::Mutex::default(),
            seal_state: Mutex::default(),
            auto_seal: Mutex::default(),
            auto_seal_turn: tokio::sync::Mutex::default(),
            unsealed: ArcSwapOption::empty(),
            active_state: Mutex::new(active_state),
            challenge_key: ChallengeKey::new(*barrier::random_bytes()),
            join_trace: Mutex::default(),
            join_stanzas: Mutex::default(),
            joins: tokio::sync::Semaphore::new(JOINS_MAX),
            challenge_rate: Mutex::default(),
            restore_trace: Arc::default(),
            loaded_snapshot: SnapshotSlot::default(),
            member_silence: Series::default(),
            peer_keyring: Mutex::default(),
            consents: Mutex::default(),
            autopilot_turn: tokio::sync::Mutex::default(),
            clock: Clock::default(),
            expiry: Expiry::default(),
            use_locks: UseLocks::default(),
            tidy_turn: tokio::sync::Mutex::default(),
            logins: Logins::default(),
            controls: controls::ControlCache::default(),
            write_queues: WriteQueues::default(),
            replication: replication::Replication::default(),
            settings: ArcSwap::default(),
        });
        tokio::spawn(lifecycle::active::watch(
            Arc::downgrade(&vault),
            vault.backend.leadership(),
        ));
        tokio::spawn(cluster::peer_keyring::watch(Arc::downgrade(&vault)));
        tokio::spawn(backup::auto_snapshots::watch(Arc::downgrade(&vault)));
        tokio::spawn(backup::unsupported::watch(Arc::downgrade(&vault)));
        tokio::spawn(mounts::upgrade::watch(Arc::downgrade(&vault)));
        tokio::spawn(replication::watch(Arc::downgrade(&vault)));
        tokio::spawn(leases::expiry::watch(Arc::downgrade(&vault)));
        let notices = cluster::key_notice::source(Arc::downgrade(&vault));
        vault.backend.serve_notices(notices);
        tokio::spawn(lifecycle::absence::watch(Arc::downgrade(&vault)));
        tokio::spawn(problems::watch(Arc::downgrade(&vault)));
        vault
    }

    /// What it was told about its node.
    #[must_use]
    pub fn options(&self) -> &VaultOptions {
        &self.options
    }
}

impl VaultOptions {
    fn completed(mut self) -> Self {
        if self.version.is_empty() {
            COMPATIBLE_VERSION.clone_into(&mut self.version);
        }
        if self.storage_type.is_empty() {
            "raft".clone_into(&mut self.storage_type);
        }
        if self.keyring_rotation_period.is_zero() {
            self.keyring_rotation_period =
                Duration::from_millis(membership::Rotation::DEFAULT_PERIOD.0);
        }
        self
    }
}

// State behind these locks is replaced, never left half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A point in time as Go writes it.
fn rfc3339(time: SystemTime) -> String {
    let since_epoch = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let timestamp = Timestamp {
        seconds: i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX),
        nanoseconds: since_epoch.subsec_nanos(),
    };
    timestamp.to_string()
}

fn random_text<const N: usize>() -> String {
    const ALPHABET: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    // The largest multiple of 62 in a byte: beyond it letters would be uneven.
    const EVEN_MAX: u8 = 248;
    let mut text = String::with_capacity(N);
    while text.len() < N {
        for &byte in barrier::random_bytes::<64>().iter() {
            if byte < EVEN_MAX && text.len() < N {
                text.push(char::from(ALPHABET[usize::from(byte % 62)]));
            }
        }
    }
    text
}

fn uuid() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// `hex::encode` goes one character at a time, which shows in a request's profile.
fn hex_after(prefix: &str, bytes: &[u8]) -> String {
    let mut text = vec![0; prefix.len() + 2 * bytes.len()];
    let (start, digits) = text.split_at_mut(prefix.len());
    start.copy_from_slice(prefix.as_bytes());
    hex::encode_to_slice(bytes, digits).expect("two digits per byte");
    String::from_utf8(text).expect("text followed by digits")
}

fn text_field<'a>(body: &'a Map<String, Value>, name: &str) -> &'a str {
    body.get(name).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests;
