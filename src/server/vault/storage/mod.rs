//! Encrypted storage as the other owners see it: sessions, commits, the keys while the node is
//! unsealed, and the lifecycle events. It is the lowest owner and calls the others only through
//! [`Hooks`].

mod batch;
mod compression;
mod contention;
pub(crate) mod dr;
pub(crate) mod gossip;
pub(crate) mod key_usage;
mod leadership;
pub(crate) mod level;
pub(crate) mod outside;
pub(crate) mod restore_status;
pub(crate) mod seal_config;
mod session;
pub(crate) mod standing;
mod tentative;
mod unsealed;
mod validity;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use arc_swap::{ArcSwap, ArcSwapOption};

use crate::barrier::BarrierError;
use crate::logical::bad;
pub(crate) use crate::logical::malformed;
use crate::physical::parts::{Lifecycle, Log, Membership};
use crate::physical::{BoxFuture, PhysicalError, Reader, VALUE_BYTES_MAX};
use crate::types::{Outcome, Transaction};
use crate::vault::events::{Event, Subscriber};
use crate::vault::settings::Settings;
use crate::vault::{Result, VaultError, VaultOptions};
pub(crate) use batch::{Batch, Committed, bounded_count};
pub(crate) use contention::ATTEMPTS_MAX;
use contention::WriteQueues;
use key_usage::Reservation;
use leadership::Observed;
pub(crate) use leadership::SERVING_WITHIN;
use restore_status::RestoreTrace;
pub(crate) use session::{Client, LOST_VALUE, Session, keys_below};
pub(crate) use unsealed::{ClusterInfo, Unsealed, plaintext};
pub(crate) use validity::{Sources, Validated};

/// Seal configuration: plain JSON.
pub(crate) const SEAL_CONFIG: &str = "core/seal-config";
/// Name and id of the cluster, as clients see them.
pub(crate) const CLUSTER_INFO: &str = "core/cluster/local/info";
/// Peer TLS keyring.
pub(crate) const PEER_KEYRING: &str = "core/raft/tls";
/// A `Successor` record for members that missed a restore, encrypted with the previous unseal key.
pub(crate) const SUCCESSION: &str = "core/raft/tls-succession";
/// Audit devices, an empty table.
pub(crate) const AUDIT: &str = "core/audit";
/// Audit devices of this cluster only, an empty table.
pub(crate) const LOCAL_AUDIT: &str = "core/local-audit";
/// Key of the consistency header's HMAC.
pub(crate) const INDEX_HEADER_KEY: &str = "core/index-header-hmac-key";
/// The salt of token ids and of audit keys.
pub(crate) const TOKEN_SALT: &str = "sys/token/salt";
/// The warning that self-initialization may have left no way in.
pub(crate) const LOCKOUT: &str = "core/self-init-lockout";

pub(crate) struct Storage {
    backend: Arc<dyn Lifecycle>,
    options: Arc<VaultOptions>,
    settings: ArcSwap<Settings>,
    keys: ArcSwapOption<Unsealed>,
    observed: Mutex<Observed>,
    /// The epoch of the last `StateReplaced`.
    restore_epoch: AtomicU64,
    last_restore: Arc<Mutex<RestoreTrace>>,
    dr_turn: tokio::sync::Mutex<()>,
    standing: Mutex<Option<standing::Standing>>,
    write_queues: WriteQueues,
    hosts: Arc<gossip::Hosts>,
    /// Self-initialization may discard this storage.
    is_staging: AtomicBool,
    hooks: OnceLock<Hooks>,
}

/// The calls that go from storage up to the other owners.
pub(crate) struct Hooks {
    pub(crate) keyring: Weak<dyn Reopen>,
    pub(crate) leases: Arc<dyn LeaseWatcher>,
    pub(crate) subscribers: Vec<Weak<dyn Subscriber>>,
}

/// Follows a change of the stored keyring.
pub(crate) trait Reopen: Send + Sync {
    /// Returns keys that fit `reader`. Seals the node if it cannot open that storage.
    fn keys_for<'a>(&'a self, reader: &'a dyn Reader) -> BoxFuture<'a, Result<Arc<Unsealed>>>;
}

/// Learns which leases the commits change.
pub(crate) trait LeaseWatcher: Send + Sync {
    /// The leases that `transaction` writes or deletes.
    fn leases_in(&self, transaction: &Transaction) -> Vec<LeaseChange>;
    fn written(&self, leases: Vec<LeaseChange>);
    /// The outcome of their transaction is unknown.
    fn in_doubt(&self, leases: &[LeaseChange]);
}

pub(crate) struct LeaseChange {
    pub(crate) key: String,
    pub(crate) is_deletion: bool,
}

impl Storage {
    pub(crate) fn new(backend: Arc<dyn Lifecycle>, options: VaultOptions) -> Arc<Self> {
        Arc::new(Self {
            restore_epoch: backend.local().restore_epoch().into(),
            backend,
            options: Arc::new(options),
            settings: ArcSwap::default(),
            keys: ArcSwapOption::empty(),
            observed: Mutex::default(),
            last_restore: Arc::default(),
            dr_turn: tokio::sync::Mutex::default(),
            standing: Mutex::default(),
            write_queues: WriteQueues::default(),
            hosts: Arc::default(),
            is_staging: AtomicBool::default(),
            hooks: OnceLock::new(),
        })
    }

    /// Called once, before any other use.
    pub(crate) fn connect(&self, hooks: Hooks) {
        assert!(self.hooks.set(hooks).is_ok());
        self.backend.serve_gossip(self.hosts.clone());
    }

    fn hooks(&self) -> &Hooks {
        self.hooks.get().expect("set by `connect`")
    }

    pub(crate) fn announce(&self, event: Event) {
        for subscriber in self.hooks().subscribers.iter().filter_map(Weak::upgrade) {
            subscriber.on_event(event);
        }
    }

    pub(crate) fn backend(&self) -> &Arc<dyn Lifecycle> {
        &self.backend
    }

    pub(crate) fn options(&self) -> &Arc<VaultOptions> {
        &self.options
    }

    pub(crate) fn settings(&self) -> Arc<Settings> {
        self.settings.load_full()
    }

    pub(crate) fn configure(&self, settings: Settings) {
        self.settings.store(Arc::new(settings));
    }

    pub(crate) fn entry_bytes_max(&self) -> usize {
        self.settings().max_entry_size.unwrap_or(VALUE_BYTES_MAX)
    }

    /// Fails unless Raft holds the data.
    pub(crate) fn log(&self) -> Result<&dyn Log> {
        self.membership()?;
        (self.backend.log()).map_or_else(|| bad("raft storage is not in use"), Ok)
    }

    /// Fails on a server that has its storage for itself.
    pub(crate) fn membership(&self) -> Result<&dyn Membership> {
        self.backend.membership().ok_or(VaultError::UnsupportedPath)
    }

    /// Whether Raft only elects the node that writes to a database.
    pub(crate) fn is_ha_only(&self) -> bool {
        self.backend.membership().is_some() && self.backend.log().is_none()
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.keys.load().is_none()
    }

    /// The keys that this node holds. Storage may have a newer keyring; a session's are exact.
    pub(crate) fn keys(&self) -> Option<Arc<Unsealed>> {
        self.keys.load_full()
    }

    /// Whether `keys` have been neither replaced nor dropped.
    pub(crate) fn holds(&self, keys: &Arc<Unsealed>) -> bool {
        self.keys().is_some_and(|held| Arc::ptr_eq(&held, keys))
    }

    /// Only `Seal` calls it, under its transition lock.
    pub(crate) fn set_keys(&self, keys: Option<Arc<Unsealed>>) {
        if keys.is_some() {
            crate::clock::begin();
        }
        self.keys.store(keys);
    }

    /// A linearizable view.
    pub(crate) async fn session(&self) -> Result<Session> {
        self.open_session(false).await
    }

    /// As [`Self::session`]. A request's first view may not use the storage's reserved connections.
    pub(crate) async fn first_session(&self) -> Result<Session> {
        self.open_session(true).await
    }

    /// As [`Self::first_session`], for a request that no other node can serve.
    pub(crate) async fn first_session_here(&self) -> Result<Session> {
        match self.first_session().await {
            Err(VaultError::Physical(PhysicalError::NotLeader)) => self.session().await,
            opened => opened,
        }
    }

    async fn open_session(&self, is_first: bool) -> Result<Session> {
        let view = match is_first {
            _ if self.is_sealed() => return Err(VaultError::Sealed),
            true => self.backend.first_view(),
            false => self.backend.confirmed(),
        };
        match view.await {
            Err(PhysicalError::NotRunning) => Err(VaultError::Sealed),
            reader => self.session_over(reader?).await,
        }
    }

    /// This node's own view, which needs no quorum and may be stale. It counts as a first view,
    /// so the caller must hold no other.
    pub(crate) async fn local_session(&self) -> Result<Session> {
        if self.is_sealed() {
            return Err(VaultError::Sealed);
        }
        self.session_over(self.backend.local_view().await?).await
    }

    async fn session_over(&self, reader: Arc<dyn Reader>) -> Result<Session> {
        let mut keys = self.keys().ok_or(VaultError::Sealed)?;
        if reader.restore_epoch() != self.restore_epoch.load(Ordering::Acquire) {
            self.observe();
        }
        if !keys.fits(reader.as_ref()).await? {
            let seal = self.hooks().keyring.upgrade().ok_or(VaultError::Sealed)?;
            keys = seal.keys_for(reader.as_ref()).await?;
        }
        Ok(Session::new(reader, keys))
    }

    pub(crate) async fn commit(&self, batch: Batch<'_>) -> Result<Committed, PhysicalError> {
        let changed = self.commit_or_conflict(batch).await?;
        Ok(changed.map_or(Committed::Applied, |_| Committed::Conflict))
    }

    /// Returns the key whose precondition failed, or `None` if the batch was applied.
    async fn commit_or_conflict(
        &self,
        mut batch: Batch<'_>,
    ) -> Result<Option<String>, PhysicalError> {
        self.refuse_if_paused(&batch.transaction)?;
        let _turn = self.fence_for_dr(&mut batch.transaction).await?;
        let bytes_max = self.entry_bytes_max();
        for (path, bytes) in batch.large_values(bytes_max) {
            tracing::warn!(
                path,
                bytes,
                bytes_max,
                "an entry is over 80 % of max_entry_size: beyond that, writes fail"
            );
        }
        let watcher = &self.hooks().leases;
        let leases = watcher.leases_in(&batch.transaction);
        let reservation = batch.count_encryptions(self.backend.as_ref()).await;
        let outcome = match (batch.tentative, batch.is_removal) {
            (Some(view), is_removal) => view.commit(self, batch.transaction, is_removal).await,
            (None, true) => self.backend.commit_removal(batch.transaction).await,
            (None, false) => match batch.term {
                Some(term) => self.backend.commit_in(term, batch.transaction).await,
                None => self.backend.commit(batch.transaction).await,
            },
        };
        if let Err(PhysicalError::OutcomeUnknown { .. }) = outcome {
            watcher.in_doubt(&leases);
        }
        match outcome? {
            Outcome::Applied => {
                watcher.written(leases);
                reservation.into_iter().for_each(Reservation::confirm);
                Ok(None)
            }
            Outcome::PreconditionFailed { key } => Ok(Some(key)),
            Outcome::RestoreRefused { reason } => Err(PhysicalError::Refused {
                reason: reason.to_owned(),
            }),
        }
    }

    /// Persists the commit index by committing an empty transaction. A sealed node applies only
    /// what it knows to be committed, so this must follow every change of the unseal keys.
    /// Returns a warning for the operator if that fails.
    pub(crate) async fn make_known(&self) -> Vec<String> {
        const WARNING: &str = "the change is in effect, but not every member has recorded that: \
            keep the previous keys until the cluster has taken another write, because a node that \
            restarts before then may need them";
        if self.backend.log().is_some()
            && let Err(error) = self.backend.commit(Transaction::default()).await
        {
            tracing::warn!(%error, "{WARNING}");
            return vec![WARNING.to_owned()];
        }
        Vec::new()
    }
}

pub(crate) fn decryption_failed(error: BarrierError) -> VaultError {
    VaultError::Internal(format!("decryption failed: {error}"))
}
