//! Brings back a member that was away while the cluster's keys changed (D-059).
//!
//! A member that is sealed or has no leader requests a [`KeyNotice`] from its peers. With the key
//! that the notice names, from its auto seal or from key shares, it fetches the peer keyring and
//! catches up before it opens the barrier. It never has to open its own outdated storage.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::MutexGuard;

use super::seal_state::{SealConfig, SealState};
use crate::barrier::{STORED_ROOT_KEY_PATH, UnsealKey};
use crate::physical::RaftRole;
use crate::vault::auto_seal::Seals;
use crate::vault::cluster::join::{Backoff, rediscovery};
use crate::vault::cluster::key_notice::{self, KeyNotice};
use crate::vault::storage::Session;
use crate::vault::{Vault, VaultError, lock};

/// Longer than an election, and than `successor` waits.
const ALONE_AFTER: Duration = Duration::from_secs(4);
/// Unseal requests are unauthenticated, and each may cause a connection to every member.
const UNSEAL_REQUESTS_APART: Duration = Duration::from_millis(250);
/// Unanswered rounds after which `retry_join` is asked where the members are.
const ROUNDS_BEFORE_DISCOVERY: usize = 4;

const NEEDS_SHARES: &str = "the cluster's keys changed while this node was away: unseal it with the \
                            current key shares";
const CATCHING_UP: &str = "this node missed a change of the cluster's keys and unseals when it has \
                           caught up: if this persists, check that the cluster has an active node";
const WRONG_SHARES: &str = "the last key shares did not open this node's storage: check them. If the \
                            cluster was rekeyed or restored while the node was away, unseal another \
                            member first, or use the previous shares here";

/// What a member knows about the changes that it missed.
#[derive(Default)]
pub(in crate::vault) struct Absence {
    /// Set while a peer's seal supersedes this node's.
    notice: Option<KeyNotice>,
    requested_for_unseal: Option<Instant>,
    were_shares_wrong: bool,
}

impl Absence {
    /// The cluster's current seal, if it is not that of this node's storage.
    pub(in crate::vault) fn seal(&self) -> Option<&SealConfig> {
        self.notice.as_ref().map(|notice| &notice.seal)
    }
}

/// The cause and remedy for `sys/seal-status`.
pub(in crate::vault) fn warning(state: &SealState, is_sealed: bool) -> Option<String> {
    match state.absence.seal() {
        Some(_) if state.joining => Some(CATCHING_UP.to_owned()),
        Some(seal) if seal.is_auto() => Some(format!(
            "the cluster's keys changed while this node was away. It returns when its {} seal can \
             decrypt them: check the key service and the seal stanza, and restart the node if an \
             operator sealed it",
            seal.kind
        )),
        Some(_) => is_sealed.then(|| NEEDS_SHARES.to_owned()),
        None => (is_sealed && state.absence.were_shares_wrong).then(|| WRONG_SHARES.to_owned()),
    }
}

/// Runs until the vault is dropped.
pub(in crate::vault) async fn watch(vault: Weak<Vault>) {
    let (mut backoff, mut unanswered) = (Backoff::default(), 0);
    while let Some(vault) = vault.upgrade() {
        if may_be_outdated(&vault) {
            let hints = match ROUNDS_BEFORE_DISCOVERY <= unanswered {
                true => rediscovery::configured_addresses(&vault).await,
                false => Vec::new(),
            };
            if !refresh(&vault, hints).await {
                unanswered += 1;
            }
            if let Err(error) = act_on_notice(&vault).await {
                tracing::warn!(%error, "failed to follow the cluster's current keys; will retry");
            }
        } else {
            (backoff, unanswered) = (Backoff::default(), 0);
            if vault.unsealed.load().is_some() {
                lock(&vault.seal_state).absence = Absence::default();
            }
        }
        drop(vault);
        tokio::time::sleep(backoff.next()).await;
    }
}

fn may_be_outdated(vault: &Vault) -> bool {
    if vault.backend.raft_role() != RaftRole::Storage || !vault.has_joined() {
        return false;
    }
    match vault.unsealed.load().is_some() {
        // Halfway through a peer key rotation, a node hears its leader but cannot respond.
        true => {
            vault.silence().is_some_and(|it| ALONE_AFTER <= it)
                || vault.backend.problems().iter().any(|it| it.is_outage)
        }
        false => {
            let state = lock(&vault.seal_state);
            !state.joining || state.absence.notice.is_some()
        }
    }
}

/// Returns whether a peer responded.
async fn refresh(vault: &Vault, hints: Vec<String>) -> bool {
    let Some(notice) = key_notice::request(vault, hints).await else {
        return false;
    };
    let _guard = vault.lifecycle.lock().await;
    let local = vault.backend.local();
    let is_news = notice.supersedes(local.as_ref()).await
        && match vault.unsealed.load_full() {
            Some(held) => notice.locks_out(&Session::new(local, held)).await,
            None => true,
        };
    let is_key_retired = {
        let mut state = lock(&vault.seal_state);
        let known = state.absence.notice.as_ref();
        let has_newer_key =
            |known: &KeyNotice| known.index < notice.index && !known.has_key_of(&notice);
        if state.joining && !(is_news && known.is_some_and(has_newer_key)) {
            return true;
        }
        state.absence.notice = is_news.then_some(notice);
        std::mem::take(&mut state.joining)
    };
    if is_key_retired {
        // The key that this node is catching up with no longer gets it the peer keyring.
        vault.backend.stop().await;
    }
    true
}

/// Does what needs no operator.
async fn act_on_notice(vault: &Vault) -> Result<(), VaultError> {
    let held = vault.unsealed.load_full();
    let Some(notice) = lock(&vault.seal_state).absence.notice.clone() else {
        return Ok(());
    };
    let key = match notice.seal.is_auto() {
        true => unwrap_current_key(vault, &notice, held.is_none()).await?,
        false => None,
    };
    if key.is_none() && (notice.seal.is_auto() || held.is_none()) {
        return Ok(());
    }
    let guard = vault.lifecycle.lock().await;
    let is_unchanged = match (vault.unsealed.load_full(), held) {
        (Some(now), Some(held)) => Arc::ptr_eq(&now, &held) && may_be_outdated(vault),
        (None, None) => vault.may_auto_unseal(),
        _ => false,
    };
    if !is_unchanged {
        return Ok(());
    }
    vault.close_barrier();
    let index = notice.index;
    lock(&vault.seal_state).absence.notice = Some(notice);
    if let Some(key) = key {
        return catch_up(vault, guard, key, index).await;
    }
    // An auto seal that the cluster has left would open the outdated storage again.
    lock(&vault.auto_seal).is_sealed_on_request = true;
    vault.backend.stop().await;
    Ok(())
}

/// The recovery key of `notice`, unless ordinary auto-unseal is responsible.
async fn unwrap_current_key(
    vault: &Vault,
    notice: &KeyNotice,
    is_sealed: bool,
) -> Result<Option<UnsealKey>, VaultError> {
    // Not the disabled seal: during a migration the operator unseals each node.
    let seals = Seals {
        disabled: None,
        ..vault.seals()
    };
    let seal = seals
        .current
        .as_ref()
        .filter(|it| it.kind == notice.seal.kind);
    let Some((seal, wrapped)) = seal.zip(notice.wrapped_key.as_ref()) else {
        return Ok(None);
    };
    if is_sealed && !vault.may_auto_unseal() {
        return Ok(None);
    }
    let local = vault.backend.local();
    if is_sealed && matches!(seals.unwrap_root_key(local.as_ref()).await, Ok(Some(_))) {
        return Ok(None);
    }
    let key = UnsealKey::from_slice(&seal.open(wrapped).await?).ok();
    Ok(key.filter(|key| notice.accepts(key)))
}

/// Takes part with the cluster's current key, and opens the storage once it has reached `index`.
pub(super) async fn catch_up(
    vault: &Vault,
    guard: MutexGuard<'_, ()>,
    key: UnsealKey,
    index: u64,
) -> Result<(), VaultError> {
    tracing::info!("the cluster's keys changed while this node was away: catching up");
    vault.stop_if_due().await;
    vault.backend.stop().await;
    vault.await_storage(guard, key, Some(index)).await
}

/// Before the first key share, so that the current shares work right after a start.
pub(super) async fn refresh_for_unseal(vault: &Vault) {
    if vault.unsealed.load().is_some() || !may_be_outdated(vault) {
        return;
    }
    {
        let mut state = lock(&vault.seal_state);
        let has_shares = state.progress.as_ref().is_some_and(|it| it.count() != 0);
        let last = &mut state.absence.requested_for_unseal;
        if has_shares || last.is_some_and(|last| last.elapsed() < UNSEAL_REQUESTS_APART) {
            return;
        }
        *last = Some(Instant::now());
    }
    refresh(vault, Vec::new()).await;
}

/// Which storage the combined key shares open.
pub(super) enum Opens {
    Own,
    /// Only the cluster's, as of this index.
    Current(u64),
    Neither,
}

pub(super) async fn opens(vault: &Vault, key: &UnsealKey) -> Opens {
    let local = vault.backend.local();
    let opens_own = match vault.seals().unwrap_recovery_key(local.as_ref()).await {
        Ok(Some(own)) => own.matches(key.as_bytes()),
        Ok(None) => {
            let stored = local.value(STORED_ROOT_KEY_PATH).await.ok().flatten();
            stored.is_some_and(|stored| key.open_root_key(&stored).is_ok())
        }
        Err(_) => false,
    };
    match &lock(&vault.seal_state).absence.notice {
        _ if opens_own => Opens::Own,
        Some(notice) if notice.accepts(key) => Opens::Current(notice.index),
        _ => Opens::Neither,
    }
}

/// Called when key shares were refused.
pub(super) fn note_wrong_shares(vault: &Vault) {
    let may_be_away = 1 < vault.backend.servers().1.len() && may_be_outdated(vault);
    lock(&vault.seal_state).absence.were_shares_wrong = may_be_away;
}
