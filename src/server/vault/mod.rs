//! The server: [`Vault`] constructs the owners of its state (`docs/internals/owners.md`).
//!
//! ```text
//! uninitialized ──init──► sealed ──shares──► unsealed: standby ◄──► active
//!       │                   ▲  ▲                          │
//!       └──join: challenge──┘  └── seal, foreign restore ─┘
//! ```
//!
//! A sealed node takes no part in Raft (D-010). The leader is the active node. Every response is
//! computed from one view of storage, whose keyring was checked against the one in memory.

mod api;
mod auto_seal;
mod backup;
mod call;
mod controls;
mod events;
mod identity;
mod join;
mod members;
mod mounts;
mod pipeline;
mod policies;
mod printable;
mod replication;
mod seal;
mod service;
mod settings;
mod storage;
mod system;
mod tasks;
mod tokens;
mod watch;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serde_json::{Map, Value};

use crate::logical::object;
pub use crate::logical::{Method, Request, Response, Shape, VaultError};
use crate::membership::timestamp::Timestamp;
use crate::physical::{Backend, PhysicalError};
use crate::vault::backup::Backups;
use crate::vault::controls::Controls;
use crate::vault::events::Subscriber;
use crate::vault::join::Joiner;
use crate::vault::members::Members;
use crate::vault::pipeline::{Owners, Pipeline};
use crate::vault::replication::Replication;
use crate::vault::seal::Seal;
use crate::vault::storage::{Hooks, Storage};
use crate::vault::tasks::{Tasks, Wake, When};
use crate::vault::tokens::Tokens;
use crate::vault::watch::Watch;
use crate::{barrier, membership};
pub use api::*;
#[doc(hidden)]
pub use auto_seal::{Seals, Wrapper};
pub use backup::due_times::read_due_times;
pub use backup::{AcceptedSnapshot, PreparedSnapshot, Scratch, ScratchError, SnapshotSource};
pub use backup::{
    Point, Proof, Rebuilt, SnapshotVariant, Survey, rebuild_snapshot, survey_snapshot,
};
#[doc(hidden)]
pub use {auto_seal::fuzzing::fuzz_seal, replication::fuzzing::fuzz_replication};

pub use crate::logical::fairness::{Source, abandoned};
pub use crate::logical::{Encoded, Output, Raw};
#[doc(hidden)]
pub use holdfast_logical::ClientChain;
pub use join::{JoinFailure, LeaderApi, LeaderApiError, MemberSeal};
pub use pipeline::RequestContext;
pub use pipeline::{Diagnostic, REQUIRES_TOKEN, Refusal};
#[doc(hidden)]
pub use pipeline::{Endpoint, Exchange};
pub use seal::{AutoSealStatus, MIGRATION, refuse_migrating};
pub use service::ambient::{client_address, client_chain, with_client, with_client_address};
#[doc(hidden)]
pub use service::{
    bootstrap_with_share, note_refusal, problems::problems, reload_seal_credentials, serve,
};
pub use service::{diagnostics, emergency_unseal, host, self_init, snapshots, streams};
#[doc(hidden)]
pub use settings::{AuditDevice, AuditSettings, Settings, UserLockout};
pub use storage::{gossip::Host, outside::DRILL, restore_status::RestoreOptions};
pub use tokens::wrapping::wrap_ttl;

type Result<T, E = VaultError> = std::result::Result<T, E>;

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
    tasks: Tasks,
    storage: Arc<Storage>,
    controls: Arc<Controls>,
    tokens: Arc<Tokens>,
    watch: Arc<Watch>,
    members: Arc<Members>,
    joiner: Arc<Joiner>,
    seal: Arc<Seal>,
    replication: Arc<Replication>,
    backups: Arc<Backups>,
    pipeline: Arc<Pipeline>,
}

impl Vault {
    /// A sealed vault over `backend`. Its tasks run on the current tokio runtime
    /// until it is dropped.
    #[must_use]
    pub fn with_parts(
        backend: Arc<dyn Backend>,
        options: VaultOptions,
        parts: VaultParts,
    ) -> Arc<Self> {
        let storage = Storage::new(crate::physical::parts_of(backend), options.completed());
        let members = Members::new(&storage, parts.generate_peer_keyring);
        let joiner = Joiner::new(&storage, parts.leader_api);
        let seal = Seal::new(&storage, &members, &joiner);
        let replication = Replication::new(&storage, &seal);
        let backups = Backups::new(&storage, &seal, &replication, parts.scratch);
        let controls = Controls::new(&storage);
        let tokens = Tokens::new(&storage, &controls);
        let owners = Owners {
            controls: controls.clone(),
            tokens: tokens.clone(),
            members: members.clone(),
            seal: seal.clone(),
            replication: replication.clone(),
            backups: backups.clone(),
        };
        let vault = Arc::new(Self {
            tasks: Tasks::new(storage.clone()),
            pipeline: Pipeline::new(&storage, owners),
            watch: Watch::new(&storage, &tokens),
            storage,
            controls,
            tokens,
            members,
            joiner,
            seal,
            replication,
            backups,
        });
        vault.start();
        service::host::watch_clock(&vault);
        service::problems::start(&vault);
        vault
    }

    /// Subscribes every owner to the lifecycle events, and starts its tasks.
    fn start(&self) {
        let tasks = &self.tasks;
        let subscribers: [Arc<dyn Subscriber>; 9] = [
            self.controls.clone(),
            self.tokens.clone(),
            self.watch.clone(),
            self.members.clone(),
            self.joiner.clone(),
            self.seal.clone(),
            self.replication.clone(),
            self.backups.clone(),
            self.pipeline.clone(),
        ];
        self.storage.connect(Hooks {
            keyring: Arc::<Seal>::downgrade(&self.seal),
            leases: self.tokens.lease_watcher(),
            subscribers: subscribers.iter().map(Arc::downgrade).collect(),
        });
        let task = ("lifecycle events", When::Always, Wake::OnLeadership);
        tasks.spawn(task, &self.storage, |storage, ()| {
            storage.observe();
            Box::pin(async { Ok(()) })
        });
        mounts::upgrade::start(&self.storage, tasks);
        system::unmount::start(&self.storage, &self.tokens, tasks);
        self.controls.start(tasks);
        self.tokens.start(tasks);
        self.watch.start(tasks);
        self.members.start(tasks);
        self.joiner.start(tasks);
        self.joiner.watch_lockout(tasks);
        self.seal.start(tasks);
        self.replication.start(tasks);
        self.backups.start(tasks);
        self.pipeline.start(tasks);
    }

    /// What it was told about its node.
    #[must_use]
    pub fn options(&self) -> &VaultOptions {
        self.storage.options()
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

// Ignores poisoning: state behind these locks is replaced whole, never left half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Formats a time like Go.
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
    // The largest multiple of 62 in a byte. Higher values would bias the letters.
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

/// Whether the request was certainly not executed, so that another node may try it.
fn is_for_others(error: &VaultError) -> bool {
    matches!(
        error,
        VaultError::Standby
            | VaultError::NoActiveNode
            | VaultError::Physical(PhysicalError::NotLeader | PhysicalError::Unavailable { .. })
    )
}

/// Whether the response to `error` would say that nothing has changed, so that a standby or the
/// client may repeat the request. A request that has committed something must not return it.
fn invites_retry(error: &VaultError) -> bool {
    use PhysicalError::{Busy, NotRunning};
    is_for_others(error)
        || matches!(
            error,
            VaultError::Sealed | VaultError::Physical(Busy | NotRunning)
        )
}

fn as_url(cluster_address: &str) -> String {
    if cluster_address.is_empty() {
        return String::new();
    }
    format!("https://{cluster_address}")
}

fn random_hex() -> String {
    hex::encode(*barrier::random_bytes::<4>())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let outcome = tokio::task::spawn_blocking(work).await;
    outcome.map_err(|error| VaultError::Internal(error.to_string()))?
}

fn internal<T>(text: &str) -> Result<T> {
    Err(VaultError::Internal(text.to_owned()))
}

#[cfg(test)]
mod tests;
