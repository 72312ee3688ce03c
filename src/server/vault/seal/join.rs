//! The steps of a join that start Raft and open storage. `Joiner` has the protocol.

use std::sync::Arc;

use super::phase::Input;
use super::successor::forget_successor;
use super::unseal::open_joined;
use super::{Seal, wait_briefly};
use crate::barrier::{KEYRING_PATH, STORED_ROOT_KEY_PATH, UnsealKey};
use crate::logical::bad;
use crate::vault::join::{Attempt, HeldJoin, given_up};
use crate::vault::tasks::Backoff;
use crate::vault::{JoinBody, JoinTarget, Result, internal};

const ADDRESS_GIVEN: &str = "leader API address and auto-join metadata must be unset when raft is \
                             used exclusively for HA";

impl Seal {
    /// See `Vault::join`.
    pub(crate) async fn join(&self, body: JoinBody) -> Result<bool> {
        let names_leader = !body.leader_api_addr.is_empty() || !body.auto_join.is_empty();
        let is_ha_only = self.storage.is_ha_only();
        if self.backend.membership().is_none() {
            return internal("raft backend not in use");
        } else if is_ha_only && self.storage.is_sealed() {
            return internal("node must be unsealed before joining");
        } else if is_ha_only && names_leader {
            return internal(ADDRESS_GIVEN);
        }
        let targets = vec![body.target().or_else(bad)?];
        if body.leader_client_cert.is_empty() != body.leader_client_key.is_empty() {
            return bad("invalid certificate parameters");
        }
        if self.storage.has_joined() {
            return Ok(true);
        }
        if body.retry {
            self.retry_join(targets, body.non_voter, true);
            return Ok(false);
        }
        let _permit = self.joiner.admit(body.non_voter)?;
        match is_ha_only {
            true => join_by_storage(self, &targets, body.non_voter).await?,
            false => hold_challenge(self, (targets.into(), body.non_voter, false)).await?,
        }
        Ok(true)
    }

    /// Joins in the background. Only a `requested` join brings back a member that was removed.
    pub(crate) fn retry_join(&self, targets: Vec<JoinTarget>, non_voter: bool, requested: bool) {
        let (this, targets) = (self.this.clone(), Arc::from(targets));
        let retrying = async move {
            let mut backoff = Backoff::default();
            while let Some(seal) = this.upgrade() {
                let resumes = !requested && is_join_interrupted(&seal);
                if (seal.storage.has_joined() && !resumes)
                    || (seal.storage.is_removed() && !requested)
                {
                    return seal.joiner.end_retrying();
                }
                if try_to_join(&seal, &targets, non_voter).await {
                    backoff = Backoff::default();
                }
                drop(seal);
                tokio::time::sleep(backoff.next()).await;
            }
        };
        let spawn = || tokio::spawn(retrying).abort_handle();
        self.joiner.begin_retrying(non_voter, requested, spawn);
    }

    /// `sys/seal` on a sealed node: it stops joining or catching up, and forgets the key.
    pub(crate) async fn give_up_answering(&self) {
        let _guard = self.transition.lock().await;
        if !forget_successor(self).await && self.joiner.give_up() {
            self.apply(Input::SharesDiscarded);
        }
    }
}

/// One round of a retried join. Returns whether the backoff starts over.
async fn try_to_join(seal: &Seal, targets: &Arc<[JoinTarget]>, non_voter: bool) -> bool {
    if !seal.storage.is_ha_only() {
        // `first_challenge` has logged the reasons for a failure.
        let attempt = (Arc::clone(targets), non_voter, true);
        return seal.joiner.has_challenge() || hold_challenge(seal, attempt).await.is_ok();
    }
    // A sealed node cannot read the leader's address.
    if seal.storage.is_sealed() {
        return true;
    }
    let joined = join_by_storage(seal, targets, non_voter).await;
    if let Err(error) = &joined {
        tracing::warn!(%error, "failed to join the raft cluster of this storage");
    }
    joined.is_ok()
}

/// In HA-only mode the node is unsealed already, and so has the key.
async fn join_by_storage(seal: &Seal, targets: &[JoinTarget], non_voter: bool) -> Result<()> {
    if seal.storage.has_joined() || seal.is_awaiting_storage() {
        return Ok(());
    }
    let session = seal.storage.session().await?;
    let named = seal.joiner.name_leader(&session, targets).await?;
    let unseal_key = session.unsealed.unseal_key.clone();
    drop(session);
    hold_challenge(seal, (named.into(), non_voter, false)).await?;
    // The cluster is alive, so a permit to force a bootstrap is obsolete.
    super::takeover::take_permit(seal).await?;
    let joined = finish_join(seal, unseal_key).await;
    seal.joiner.forget_challenge();
    joined
}

/// Obtains a challenge, and finishes the join if that needs no key shares.
async fn hold_challenge(seal: &Seal, attempt: Attempt) -> Result<()> {
    let challenge = seal
        .joiner
        .first_challenge(&attempt.0, &seal.seals())
        .await?;
    let guard = seal.transition.lock().await;
    if seal.storage.has_joined() && !is_join_interrupted(seal) {
        return Ok(());
    }
    seal.storage.refuse_during_restore()?;
    // Requests to join are unauthenticated: a node that holds data, such as a removed
    // member, still needs key shares.
    let is_empty = seal.backend.local().value(KEYRING_PATH).await?.is_none();
    let key = seal
        .joiner
        .hold(challenge, attempt, is_empty && !seal.storage.is_removed())?;
    drop(guard);
    match key {
        Some(key) => finish_join(seal, key).await,
        None => Ok(()),
    }
}

/// Answers the held challenge. The rest of the join needs no operator.
pub(super) async fn finish_join(owner: &Seal, unseal_key: UnsealKey) -> Result<()> {
    let held = owner.joiner.begin_answering(&unseal_key)?;
    let Some((held, seal)) = held.zip(owner.this.upgrade()) else {
        return Ok(());
    };
    wait_briefly(async move {
        let joined = complete_join(&seal, &unseal_key, held.clone()).await;
        seal.joiner.end_join(&held);
        joined.inspect_err(|error| tracing::warn!(%error, "failed to join raft cluster"))
    })
    .await
}

async fn complete_join(seal: &Seal, unseal_key: &UnsealKey, held: HeldJoin) -> Result<()> {
    if seal.storage.is_removed() {
        let _guard = seal.transition.lock().await;
        if !seal.joiner.is_answering(&held) {
            return given_up();
        }
        check_own_shares(seal, unseal_key).await?;
        seal.backend.begin_anew().await?;
    }
    let grant = seal
        .joiner
        .obtain_grant(&seal.seals(), unseal_key, held.clone())
        .await?;
    {
        let _guard = seal.transition.lock().await;
        if !seal.joiner.is_answering(&held) {
            return given_up();
        }
        match is_join_interrupted(seal) && seal.backend.cluster_id() == Some(grant.cluster_id) {
            true => seal.backend.start(grant.tls_keyring).await?,
            false => seal.backend.start_joined(grant).await?,
        }
    }
    if !seal.joiner.storage_arrives(&held, unseal_key).await {
        return Ok(());
    }
    let _guard = seal.transition.lock().await;
    let opened = open_joined(seal, unseal_key.clone()).await;
    if opened.is_err() && held.is_automatic {
        // Auto-unseal starts Raft again when the key service is back.
        seal.backend.stop().await;
    }
    opened?;
    seal.joiner.complete();
    tracing::info!("joined the raft cluster");
    Ok(())
}

// An attacker can fake a leader and its shares, so this node quarantines its data only for a
// key that opens that data.
async fn check_own_shares(seal: &Seal, unseal_key: &UnsealKey) -> Result<()> {
    let local = seal.backend.local();
    let stored = local.value(STORED_ROOT_KEY_PATH).await?;
    let opens = match seal.seals().unwrap_recovery_key(local.as_ref()).await? {
        Some(key) => key.matches(unseal_key.as_bytes()),
        None => stored.is_none_or(|stored| unseal_key.open_root_key(&stored).is_ok()),
    };
    if opens {
        return Ok(());
    }
    bad(
        "this node was removed from a cluster that had different unseal keys at the time: to \
         join with these keys, start it with an empty data directory",
    )
}

/// Whether the node has the beginning of a log, but not yet its keys, so that only another grant
/// can start it. In a cluster that began with a large state, the keys come after all of that.
pub(super) fn is_join_interrupted(seal: &Seal) -> bool {
    let (own, local) = (seal.backend.node_id(), seal.backend.local());
    seal.backend.log().is_some()
        && seal.storage.has_joined()
        && local.has_now(KEYRING_PATH) == Some(false)
        && !seal.backend.servers().1.iter().any(|it| it.node_id == own)
}
