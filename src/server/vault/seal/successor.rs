//! Recovers a member that was offline while another cluster's snapshot was restored.
//!
//! The member holds the old storage, whose peer keys the others no longer accept. The restoring
//! node therefore stores a [`Successor`] record, encrypted with the old unseal key, that names what
//! the new shares must open. Members return it to any peer that requests their keyring
//! (`peer::inquiry`).
//!
//! ```text
//! old shares ──► unsealed, without a leader ──► receives the record ──► sealed
//!    new shares ──► open the successor's root key ──► its storage arrives ──► unsealed
//! ```
//!
//! Thus only a holder of the old key can have a member's data replaced, and only a holder of the
//! current shares gets the peer keyring. A record is valid for one cluster, until its restore.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use tokio::sync::MutexGuard;

use super::phase::{Cause, Input};
use super::unseal::open_joined;
use super::{Seal, wait_briefly};
use crate::barrier::{STORED_ROOT_KEY_PATH, UnsealKey};
use crate::logical::bad;
use crate::vault::join::STORAGE_POLL;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{Session, Unsealed};
use crate::vault::{Result, VaultError, lock};

/// The longest stored root key in a record: ten times the usual size. An archive may be forged.
const ROOT_KEY_BYTES_MAX: usize = 1 << 10;

/// A cluster with a quorum elects a leader within this time.
const ALONE_AFTER: Duration = Duration::from_secs(3);

/// Describes the storage that replaced this node's.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Successor {
    /// Raft's cluster id in this fork, which a restore does not change.
    cluster_id: [u8; 16],
    /// The number of earlier restores.
    restore_epoch: u64,
    secret_shares: u8,
    secret_threshold: u8,
    /// The new root key as stored, encrypted with the new unseal key; base64.
    root_key: String,
}

impl Successor {
    /// Decrypts a peer's record. `None` if it is invalid, outdated, or for another key or cluster.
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
    /// The record for members that miss the restore of another cluster's archive.
    pub(crate) fn succession(
        &self,
        session: &Session,
        root_key: &[u8],
        seal_config: &[u8],
    ) -> Option<Vec<u8>> {
        let config = SealConfig::parse(seal_config).filter(|config| !config.is_auto())?;
        let successor = Successor {
            cluster_id: self.storage.in_fork(self.backend.cluster_id()?),
            restore_epoch: session.reader.restore_epoch(),
            secret_shares: config.secret_shares,
            secret_threshold: config.secret_threshold,
            root_key: BASE64.encode(root_key),
        };
        let json = serde_json::to_vec(&successor).expect("plain fields always encode");
        let is_short = root_key.len() <= ROOT_KEY_BYTES_MAX;
        is_short.then(|| session.unsealed.unseal_key.seal(&json))
    }
}

/// Seals this node if a peer sent a valid record, and returns whether it did. A node with a
/// leader ignores records, which may describe an aborted restore.
pub(super) async fn follow_successor(seal: &Seal, held: &Arc<Unsealed>) -> bool {
    if seal
        .storage
        .silence()
        .is_none_or(|silence| silence < ALONE_AFTER)
    {
        return false;
    }
    let told = (seal.backend.log()).map_or_else(Vec::new, |it| it.successions());
    let Some(cluster_id) = seal.backend.cluster_id().filter(|_| !told.is_empty()) else {
        return false;
    };
    let _guard = seal.transition.lock().await;
    if !seal.storage.holds(held) {
        return false;
    }
    let cluster_id = seal.storage.in_fork(cluster_id);
    let epoch = seal.backend.local().restore_epoch();
    let told = told.iter();
    let opened = told.filter_map(|word| Successor::open(&held.unseal_key, word, cluster_id, epoch));
    let Some(successor) = opened.max_by_key(|it| it.restore_epoch) else {
        return false;
    };
    tracing::warn!(
        "storage was replaced by another cluster's while this node was offline: sealing; \
         unseal with the keys of the restored snapshot"
    );
    seal.close_barrier(Cause::Restored(successor));
    seal.backend.stop().await;
    true
}

/// Starts Raft with the successor's unseal key, and briefly waits to open the new storage.
/// Rejects any other key. `guard` is the transition lock.
pub(super) async fn open_successor(
    seal: &Seal,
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
    await_storage(seal, guard, unseal_key, None).await
}

/// Starts Raft with an unseal key that this node's storage does not have yet. Opens storage
/// when it has reached `index`, or without one when the key opens it.
pub(super) async fn await_storage(
    owner: &Seal,
    guard: MutexGuard<'_, ()>,
    unseal_key: UnsealKey,
    index: Option<u64>,
) -> Result<()> {
    let keys = owner.members.keys_to_ask_with(&unseal_key);
    owner.backend.start(keys).await?;
    owner.apply(Input::CatchUpBegan);
    drop(guard);
    tracing::info!("waiting for the current storage");
    let seal = owner.this.upgrade().ok_or(VaultError::Sealed)?;
    wait_briefly(async move { successor_arrives(&seal, unseal_key, index).await }).await
}

async fn successor_arrives(seal: &Seal, unseal_key: UnsealKey, index: Option<u64>) -> Result<()> {
    let arrived = await_successor(seal, &unseal_key, index).await;
    let _guard = seal.transition.lock().await;
    // The catch-up was canceled meanwhile.
    if !lock(&seal.state).phase.is_catching_up() {
        return Ok(());
    }
    let opened = match arrived {
        Ok(()) => open_joined(seal, unseal_key).await,
        error => error,
    };
    if let Err(error) = &opened {
        seal.apply(Input::Abandoned);
        tracing::warn!(%error, "failed to open the current storage");
        seal.backend.stop().await;
    }
    opened
}

async fn await_successor(seal: &Seal, unseal_key: &UnsealKey, index: Option<u64>) -> Result<()> {
    while lock(&seal.state).phase.is_catching_up() {
        let local = seal.backend.local();
        let stored = local.value(STORED_ROOT_KEY_PATH).await?;
        let opens = || stored.is_some_and(|key| unseal_key.open_root_key(&key).is_ok());
        if index.map_or_else(opens, |index| index <= local.applied_index()) {
            break;
        }
        tokio::time::sleep(STORAGE_POLL).await;
    }
    Ok(())
}

/// Returns to asking for the local storage's shares, because the successor may itself have been
/// replaced. Returns whether there was one. The caller holds the transition lock.
pub(super) async fn forget_successor(seal: &Seal) -> bool {
    let had_one = {
        let state = lock(&seal.state);
        state.phase.successor().is_some()
            || (state.phase.is_catching_up() && state.absence.seal().is_some())
    };
    if had_one {
        seal.apply(Input::Abandoned);
        seal.backend.stop().await;
    }
    had_one
}
