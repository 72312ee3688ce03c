//! A member that was away while another cluster's storage was restored.
//!
//! What it holds are the former storage and its keys, with which the others no
//! longer speak. Whoever restores leaves it word in the new storage, sealed with the
//! former unseal key: that this happened, and what the new shares must open. The
//! others hand it to whoever asks for their keyring (`peer::inquiry`).
//!
//! ```text
//! former shares ──► unsealed, without a leader ──► hears of its successor ──► sealed
//!    new shares ──► open the successor's root key ──► its storage arrives ──► unsealed
//! ```
//!
//! So nobody replaces what a member holds who could not have opened it before, and
//! nobody is told the peers' keyring without the shares that are in force. The word
//! counts for one cluster, and not after the restore that it is of.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use tokio::sync::MutexGuard;

use super::{Seal, SealState, wait_briefly};
use crate::barrier::{STORED_ROOT_KEY_PATH, UnsealKey};
use crate::logical::bad;
use crate::vault::join::STORAGE_POLL;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{Session, Unsealed};
use crate::vault::{Result, VaultError, lock};

/// The longest root key, as it is stored, that is left word of: in bytes, ten times
/// what it takes. A forged archive may hold anything.
const ROOT_KEY_BYTES_MAX: usize = 1 << 10;

/// By then a cluster that has a quorum has elected somebody.
const ALONE_AFTER: Duration = Duration::from_secs(3);

const RESTORED: &str = "another cluster's snapshot was restored while this node was offline: unseal \
                        it with the keys of that snapshot";

/// The storage that took the place of this node's.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Successor {
    /// Raft's id of the cluster: the members stay.
    cluster_id: [u8; 16],
    /// How many restores there had been before.
    restore_epoch: u64,
    secret_shares: u8,
    secret_threshold: u8,
    /// Its root key as it is stored, encrypted under its unseal key; base64.
    root_key: String,
}

impl Successor {
    /// Reads the word of another member. `None`: it is not for who holds this unseal
    /// key, or storage that has seen so many restores.
    pub(crate) fn open(
        unseal_key: &UnsealKey,
        word: &[u8],
        cluster_id: [u8; 16],
        restore_epoch: u64,
    ) -> Option<Self> {
        let json = unseal_key.open(word).ok()?;
        let successor: Self = serde_json::from_slice(&json).ok()?;
        let is_ahead = restore_epoch <= successor.restore_epoch;
        let is_sound = successor.seal_config().is_sound();
        (successor.cluster_id == cluster_id && is_ahead && is_sound).then_some(successor)
    }

    pub(crate) fn seal_config(&self) -> SealConfig {
        SealConfig::shamir(self.secret_shares, self.secret_threshold)
    }

    fn is_opened_by(&self, unseal_key: &UnsealKey) -> bool {
        let stored = BASE64.decode(&self.root_key).unwrap_or_default();
        unseal_key.open_root_key(&stored).is_ok()
    }
}

impl Seal {
    /// What is left for the members that miss the restore of another cluster's
    /// archive.
    pub(crate) fn succession(
        &self,
        session: &Session,
        root_key: &[u8],
        seal_config: &[u8],
    ) -> Option<Vec<u8>> {
        let config = SealConfig::parse(seal_config).filter(|config| !config.is_auto())?;
        let successor = Successor {
            cluster_id: self.backend.cluster_id()?,
            restore_epoch: session.reader.restore_epoch(),
            secret_shares: config.secret_shares,
            secret_threshold: config.secret_threshold,
            root_key: BASE64.encode(root_key),
        };
        let json = serde_json::to_vec(&successor).expect("plain fields always encode");
        let is_short = root_key.len() <= ROOT_KEY_BYTES_MAX;
        is_short.then(|| session.unsealed.unseal_key.seal(&json))
    }

    /// Seals this node if the others say that its storage has a successor, and prove
    /// it; whether they do. Nobody says so to a node that has a leader: there may be
    /// word of a restore that was broken off.
    pub(crate) async fn follow_successor(&self, held: &Arc<Unsealed>) -> bool {
        if self
            .storage
            .silence()
            .is_none_or(|silence| silence < ALONE_AFTER)
        {
            return false;
        }
        let told = self.backend.successions();
        let Some(cluster_id) = self.backend.cluster_id().filter(|_| !told.is_empty()) else {
            return false;
        };
        let _guard = self.transition.lock().await;
        if !self.storage.holds(held) {
            return false;
        }
        let epoch = self.backend.local().restore_epoch();
        let told = told.iter();
        let opened =
            told.filter_map(|word| Successor::open(&held.unseal_key, word, cluster_id, epoch));
        let Some(successor) = opened.max_by_key(|it| it.restore_epoch) else {
            return false;
        };
        tracing::warn!(
            "storage was replaced by another cluster's while this node was offline: sealing; \
             unseal with the keys of the restored snapshot"
        );
        self.close_barrier();
        *lock(&self.state) = SealState {
            successor: Some(successor),
            cause: Some(RESTORED),
            ..SealState::default()
        };
        self.backend.stop().await;
        true
    }

    /// Takes part again with the successor's unseal key, and opens its storage when it
    /// is here. Waits for that, but not forever. `guard` is the transition lock.
    ///
    /// # Errors
    /// `BadRequest` for other shares than the successor's.
    pub(crate) async fn open_successor(
        &self,
        guard: MutexGuard<'_, ()>,
        unseal_key: UnsealKey,
        successor: &Successor,
    ) -> Result<()> {
        if !successor.is_opened_by(&unseal_key) {
            return bad(
                "invalid key: a snapshot of another cluster was restored while this node was \
                 offline: unseal it with the keys of that cluster",
            );
        }
        self.await_storage(guard, unseal_key, None).await
    }

    /// Takes part with an unseal key that this node's storage does not have yet. Opens the
    /// storage when it has reached `index`, or without one when the key opens it.
    pub(super) async fn await_storage(
        &self,
        guard: MutexGuard<'_, ()>,
        unseal_key: UnsealKey,
        index: Option<u64>,
    ) -> Result<()> {
        let keys = self.members.keys_to_ask_with(&unseal_key);
        self.backend.start(keys).await?;
        lock(&self.state).is_catching_up = true;
        drop(guard);
        tracing::info!("waiting for the current storage");
        let seal = self.this.upgrade().ok_or(VaultError::Sealed)?;
        wait_briefly(async move { seal.successor_arrives(unseal_key, index).await }).await
    }

    async fn successor_arrives(&self, unseal_key: UnsealKey, index: Option<u64>) -> Result<()> {
        let arrived = self.await_successor(&unseal_key, index).await;
        let _guard = self.transition.lock().await;
        // Not given up meanwhile.
        if !lock(&self.state).is_catching_up {
            return Ok(());
        }
        let opened = match arrived {
            Ok(()) => self.open_joined(unseal_key).await,
            error => error,
        };
        *lock(&self.state) = SealState::default();
        if let Err(error) = &opened {
            tracing::warn!(%error, "failed to open the current storage");
            self.backend.stop().await;
        }
        opened
    }

    async fn await_successor(&self, unseal_key: &UnsealKey, index: Option<u64>) -> Result<()> {
        while lock(&self.state).is_catching_up {
            let local = self.backend.local();
            let stored = local.value(STORED_ROOT_KEY_PATH).await?;
            let opens = || stored.is_some_and(|key| unseal_key.open_root_key(&key).is_ok());
            if index.map_or_else(opens, |index| index <= local.applied_index()) {
                break;
            }
            tokio::time::sleep(STORAGE_POLL).await;
        }
        Ok(())
    }

    /// Asks for the shares of the storage that is here again: the successor may have
    /// been replaced in its turn. Whether there was one. The caller holds the lifecycle
    /// lock.
    pub(crate) async fn forget_successor(&self) -> bool {
        let had_one = {
            let state = lock(&self.state);
            state.successor.is_some() || (state.is_catching_up && state.absence.seal().is_some())
        };
        if had_one {
            *lock(&self.state) = SealState::default();
            self.backend.stop().await;
        }
        had_one
    }
}
