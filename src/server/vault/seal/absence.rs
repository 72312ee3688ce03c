//! Brings back a member that was away while the cluster's keys changed (D-059).
//!
//! A member that is sealed or has no leader requests a [`KeyNotice`] from its peers. With the key
//! that the notice names, from its auto seal or from key shares, it fetches the peer keyring and
//! catches up before it opens the barrier. It never has to open its own outdated storage.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::MutexGuard;

use super::auto_unseal::may_auto_unseal;
use super::farewell::stop_if_due;
use super::phase::{Cause, Input};
use super::successor::await_storage;
use super::unseal::emergency_root_key;
use super::{Seal, SealState};
use crate::barrier::{STORED_ROOT_KEY_PATH, UnsealKey};
use crate::vault::auto_seal::Seals;
use crate::vault::members::key_notice;
use crate::vault::members::key_notice::KeyNotice;
use crate::vault::storage::Session;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::tasks::Backoff;
use crate::vault::{Result, lock};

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
pub(crate) struct Absence {
    /// Set while a peer's seal supersedes this node's.
    notice: Option<KeyNotice>,
    requested_for_unseal: Option<Instant>,
    were_shares_wrong: bool,
}

impl Absence {
    /// The cluster's current seal, if it is not that of this node's storage.
    pub(crate) fn seal(&self) -> Option<&SealConfig> {
        self.notice.as_ref().map(|notice| &notice.seal)
    }
}

/// The cause and remedy for `sys/seal-status`.
pub(super) fn warning(state: &SealState, is_sealed: bool) -> Option<String> {
    match state.absence.seal() {
        Some(_) if state.phase.is_catching_up() => Some(CATCHING_UP.to_owned()),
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

/// The task's state is its backoff and its count of unanswered rounds.
pub(super) async fn maintain(
    seal: &Seal,
    (backoff, unanswered): &mut (Backoff, usize),
) -> Result<()> {
    if !may_be_outdated(seal) {
        (*backoff, *unanswered) = Default::default();
        if !seal.storage.is_sealed() {
            lock(&seal.state).absence = Absence::default();
        }
    } else if !backoff.is_waiting() {
        let hints = match ROUNDS_BEFORE_DISCOVERY <= *unanswered {
            true => seal.joiner.configured_addresses().await,
            false => Vec::new(),
        };
        *unanswered += usize::from(!refresh(seal, hints).await);
        if let Err(error) = act_on_notice(seal).await {
            tracing::warn!(%error, "failed to follow the cluster's current keys; will retry");
        }
        backoff.begin_wait();
    }
    Ok(())
}

fn may_be_outdated(seal: &Seal) -> bool {
    if seal.backend.log().is_none() || !seal.storage.has_joined() {
        return false;
    }
    match !seal.storage.is_sealed() {
        // Halfway through a peer key rotation, a node hears its leader but cannot respond.
        true => {
            seal.storage.silence().is_some_and(|it| ALONE_AFTER <= it)
                || seal.backend.problems().iter().any(|it| it.is_outage)
        }
        false => !seal.is_awaiting_storage() || lock(&seal.state).absence.notice.is_some(),
    }
}

/// Returns whether a peer responded.
async fn refresh(seal: &Seal, hints: Vec<String>) -> bool {
    let Some(notice) = key_notice::request(&seal.storage, hints).await else {
        return false;
    };
    let _guard = seal.transition.lock().await;
    let local = seal.backend.local();
    let is_news = notice.supersedes(local.as_ref()).await
        && match seal.storage.keys() {
            Some(held) => notice.locks_out(&Session::new(local, held)).await,
            None => true,
        };
    let is_joining = seal.joiner.is_joining();
    let is_key_retired = {
        let mut state = lock(&seal.state);
        let known = state.absence.notice.as_ref();
        let has_newer_key =
            |known: &KeyNotice| known.index < notice.index && !known.has_key_of(&notice);
        if is_joining
            || state.phase.is_catching_up() && !(is_news && known.is_some_and(has_newer_key))
        {
            return true;
        }
        state.absence.notice = is_news.then_some(notice);
        let was_catching_up = state.phase.is_catching_up();
        state.apply(Input::KeyRetired);
        was_catching_up
    };
    if is_key_retired {
        // The key that this node is catching up with no longer gets it the peer keyring.
        seal.backend.stop().await;
    }
    true
}

/// Does what needs no operator.
async fn act_on_notice(seal: &Seal) -> Result<()> {
    let held = seal.storage.keys();
    let Some(notice) = lock(&seal.state).absence.notice.clone() else {
        return Ok(());
    };
    let key = match notice.seal.is_auto() {
        true => unwrap_current_key(seal, &notice, held.is_none()).await?,
        false => None,
    };
    if key.is_none() && (notice.seal.is_auto() || held.is_none()) {
        return Ok(());
    }
    let guard = seal.transition.lock().await;
    let is_unchanged = match (seal.storage.keys(), held) {
        (Some(now), Some(held)) => Arc::ptr_eq(&now, &held) && may_be_outdated(seal),
        (None, None) => may_auto_unseal(seal),
        _ => false,
    };
    if !is_unchanged {
        return Ok(());
    }
    // An auto seal that the cluster has left would open the outdated storage again.
    seal.close_barrier(match key {
        Some(_) => Cause::Start,
        None => Cause::Request,
    });
    let index = notice.index;
    lock(&seal.state).absence.notice = Some(notice);
    if let Some(key) = key {
        return catch_up(seal, guard, key, index).await;
    }
    seal.backend.stop().await;
    Ok(())
}

/// The recovery key of `notice`, unless ordinary auto-unseal is responsible.
async fn unwrap_current_key(
    seal: &Seal,
    notice: &KeyNotice,
    is_sealed: bool,
) -> Result<Option<UnsealKey>> {
    // Not the disabled seal: during a migration the operator unseals each node.
    let seals = Seals {
        disabled: None,
        ..seal.seals()
    };
    let wrapper = seals
        .current
        .as_ref()
        .filter(|it| it.kind == notice.seal.kind);
    let Some((wrapper, wrapped)) = wrapper.zip(notice.wrapped_key.as_ref()) else {
        return Ok(None);
    };
    if is_sealed && !may_auto_unseal(seal) {
        return Ok(None);
    }
    let local = seal.backend.local();
    if is_sealed && matches!(seals.unwrap_root_key(local.as_ref()).await, Ok(Some(_))) {
        return Ok(None);
    }
    let key = UnsealKey::from_slice(&wrapper.open(wrapped).await?).ok();
    Ok(key.filter(|key| notice.accepts(key)))
}

/// Starts Raft with the cluster's current key, and opens storage once it has reached `index`.
pub(super) async fn catch_up(
    seal: &Seal,
    guard: MutexGuard<'_, ()>,
    key: UnsealKey,
    index: u64,
) -> Result<()> {
    tracing::info!("the cluster's keys changed while this node was away: catching up");
    stop_if_due(seal).await;
    seal.backend.stop().await;
    await_storage(seal, guard, key, Some(index)).await
}

/// Before the first key share, so that the current shares work right after a start.
pub(super) async fn refresh_for_unseal(seal: &Seal) {
    if !seal.storage.is_sealed() || !may_be_outdated(seal) {
        return;
    }
    {
        let mut state = lock(&seal.state);
        let has_shares = state.phase.has_shares();
        let last = &mut state.absence.requested_for_unseal;
        if has_shares || last.is_some_and(|last| last.elapsed() < UNSEAL_REQUESTS_APART) {
            return;
        }
        *last = Some(Instant::now());
    }
    refresh(seal, Vec::new()).await;
}

/// Which storage the combined key shares open.
pub(super) enum Opens {
    Own,
    /// Only the cluster's, as of this index.
    Current(u64),
    Neither,
}

pub(super) async fn opens(seal: &Seal, key: &UnsealKey) -> Opens {
    let local = seal.backend.local();
    if matches!(emergency_root_key(seal, &*local, key).await, Ok(Some(_))) {
        return Opens::Own;
    }
    let opens_own = match seal.seals().unwrap_recovery_key(local.as_ref()).await {
        Ok(Some(own)) => own.matches(key.as_bytes()),
        Ok(None) => {
            let stored = local.value(STORED_ROOT_KEY_PATH).await.ok().flatten();
            stored.is_some_and(|stored| key.open_root_key(&stored).is_ok())
        }
        Err(_) => false,
    };
    match &lock(&seal.state).absence.notice {
        _ if opens_own => Opens::Own,
        Some(notice) if notice.accepts(key) => Opens::Current(notice.index),
        _ => Opens::Neither,
    }
}

/// Called when key shares were refused.
pub(super) fn note_wrong_shares(seal: &Seal) {
    let may_be_away = 1 < seal.backend.servers().1.len() && may_be_outdated(seal);
    lock(&seal.state).absence.were_shares_wrong = may_be_away;
}
