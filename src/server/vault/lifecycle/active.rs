//! Who answers: active, standby, removed; and the task that notices changes
//! nobody asked about.

use std::sync::Weak;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;

use crate::physical::{Lag, Leadership, PhysicalError, RaftRole, RaftStatus};
use crate::types::StoredValue;
use crate::vault::lifecycle::consent::Consents;
use crate::vault::lifecycle::farewell::Farewell;
use crate::vault::lifecycle::key_rotation;
use crate::vault::lifecycle::replacement;
use crate::vault::policies::Operation;
use crate::vault::{Health, LeaderStatus, Vault, VaultError, lock};

/// How often restores by others are looked for.
const POLL: Duration = Duration::from_millis(500);
/// How long the last share waits for somebody to be active.
pub(in crate::vault) const SERVING_WITHIN: Duration = Duration::from_secs(10);
/// How often a node that must seal looks whether the others know why.
const FAREWELL_POLL: Duration = Duration::from_millis(100);
/// How long handing over leadership may delay sealing.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(2);

/// Until then it may be an election.
const CUT_OFF_AFTER: Duration = Duration::from_secs(10);

/// What the watcher remembers.
#[derive(Default)]
pub(in crate::vault) struct ActiveState {
    active_since: Option<SystemTime>,
    // Unsealed, and nobody is known to lead.
    leaderless_since: Option<Instant>,
    // The node says so only when it is certain, and never takes it back.
    removed: bool,
    // The term in which storage was told where this node is.
    pub(in crate::vault) advertised: Option<u64>,
    // The last epoch that `replacement` followed.
    pub(super) restore_epoch: u64,
    // Sealed, but still replicating what it was sealed for.
    stop_due: bool,
    // The stored membership policy that is in force here.
    pub(in crate::vault) autopilot: Option<StoredValue>,
    // What storage held last of the members' labels.
    pub(in crate::vault) labels: Option<StoredValue>,
}

impl ActiveState {
    /// Of a node that has just been opened.
    pub(in crate::vault) fn of(seen: &Leadership) -> Self {
        Self {
            removed: seen.removed,
            ..Self::default()
        }
    }
}

/// Follows leadership and storage until the vault is gone.
pub(in crate::vault) async fn watch(
    vault: Weak<Vault>,
    mut leadership: watch::Receiver<Leadership>,
) {
    loop {
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(POLL) => {}
        }
        let Some(vault) = vault.upgrade() else { return };
        let seen = leadership.borrow_and_update().clone();
        vault.notice(&seen).await;
    }
}

impl Vault {
    async fn notice(&self, seen: &Leadership) {
        let unsealed = self.unsealed.load().is_some();
        match self.is_active() {
            true => {
                self.loaded_snapshot.tend(&self.parts.scratch);
                self.note_member_silence();
            }
            false => self.loaded_snapshot.clear(),
        }
        let newly_removed = {
            let mut state = lock(&self.active_state);
            match (unsealed && seen.is_leader, state.active_since) {
                (true, None) => state.active_since = Some(SystemTime::now()),
                (false, Some(_)) => {
                    state.active_since = None;
                    // Whoever is active now knows nothing of the shares given here.
                    *lock(&self.consents) = Consents::default();
                }
                _ => {}
            }
            let is_leaderless = unsealed && !seen.is_leader && seen.leader.is_none();
            let leaderless_since = state.leaderless_since.filter(|_| is_leaderless);
            state.leaderless_since = leaderless_since.or_else(|| is_leaderless.then(Instant::now));
            let known = std::mem::replace(&mut state.removed, seen.removed);
            seen.removed && !known
        };
        if newly_removed {
            tracing::warn!("this node was removed from the cluster: sealing");
            let _guard = self.lifecycle.lock().await;
            self.close_barrier();
            self.backend.stop().await;
            return;
        }
        let Some(held) = self.unsealed.load_full() else {
            return;
        };
        let reader = self.backend.local();
        match self.fresh(held, reader.as_ref()).await {
            Ok(unsealed) => {
                replacement::follow(self, &unsealed, reader.restore_epoch());
                self.follow_autopilot(&unsealed).await;
                self.follow_labels(&unsealed).await;
                self.forget_upgrades(&unsealed, reader.as_ref()).await;
                self.advertise(seen, &unsealed).await;
                key_rotation::maintain(self, &unsealed).await;
            }
            Err(error) => tracing::warn!(%error, "failed to check the keyring in storage"),
        }
    }

    /// Whether this node has heard of no active one for longer than elections
    /// take. One without a vote follows a leader that is gone until it hears of
    /// the next.
    pub(in crate::vault) fn is_cut_off(&self) -> bool {
        self.silence()
            .is_some_and(|silence| CUT_OFF_AFTER <= silence)
    }

    /// For how long this node has heard of no active one; `None`: there is one.
    pub(in crate::vault) fn silence(&self) -> Option<Duration> {
        let leaderless_since = lock(&self.active_state).leaderless_since;
        let heard_of = || {
            let silence = self.backend.status().leader_silence;
            silence.map(Duration::from_millis)
        };
        let silence = leaderless_since.map(|since| since.elapsed());
        silence.or_else(heard_of)
    }

    /// Whether a committed membership excludes this node.
    pub(in crate::vault) fn is_removed(&self) -> bool {
        self.backend.leadership().borrow().removed
    }

    /// `GET sys/health`.
    pub async fn health(&self) -> Health {
        let unsealed = self.unsealed.load_full();
        Health {
            initialized: self.initialized().await,
            sealed: unsealed.is_none(),
            standby: !self.is_active(),
            cut_off: unsealed.is_some() && self.is_cut_off(),
            removed: self.is_removed(),
            lag: unsealed.as_ref().and_then(|_| self.lag()),
            cluster_name: unsealed.as_ref().map(|keys| keys.cluster.name.clone()),
            cluster_id: unsealed.as_ref().map(|keys| keys.cluster.id.clone()),
        }
    }

    pub(in crate::vault) fn lag(&self) -> Option<Lag> {
        let holds_entries = self.backend.raft_role() == RaftRole::Storage;
        let leads = self.backend.leadership().borrow().is_leader;
        let lag = (holds_entries && !leads).then(|| self.backend.status().lag);
        lag.flatten()
    }

    /// `GET sys/leader`.
    ///
    /// # Errors
    /// `Sealed`.
    pub async fn leader(&self) -> Result<LeaderStatus, VaultError> {
        if self.unsealed.load().is_none() {
            return Err(VaultError::Sealed);
        }
        let seen = self.backend.leadership().borrow().clone();
        let role = self.backend.raft_role();
        let status = match role {
            RaftRole::Storage => self.backend.status(),
            // They say nothing of the entries there.
            RaftRole::Election | RaftRole::None => RaftStatus::default(),
        };
        let leader = seen.leader.filter(|_| !self.is_cut_off());
        let leader = leader.unwrap_or_default();
        let cluster_address = if seen.is_leader && leader.cluster_address.is_empty() {
            self.options.cluster_address.clone()
        } else {
            leader.cluster_address
        };
        Ok(LeaderStatus {
            alone: role == RaftRole::None,
            is_self: seen.is_leader,
            active_time: seen.is_leader.then(|| self.active_since()),
            leader_address: if seen.is_leader {
                self.options.api_address.clone()
            } else {
                leader.api_address
            },
            leader_cluster_address: as_url(&cluster_address),
            raft_committed_index: status.commit_index,
            raft_applied_index: status.applied_index,
        })
    }

    pub(in crate::vault) fn active_since(&self) -> SystemTime {
        let mut state = lock(&self.active_state);
        *state.active_since.get_or_insert_with(SystemTime::now)
    }

    /// `PUT sys/step-down`: hands leadership to another voter.
    ///
    /// # Errors
    /// `Sealed`; `Standby` when this node is not active; `PermissionDenied`.
    pub async fn step_down(&self, token: Option<&str>) -> Result<(), VaultError> {
        if self.unsealed.load().is_none() {
            return Err(VaultError::Sealed);
        }
        if !self.is_active() {
            return Err(VaultError::Standby);
        }
        let session = self.session().await?;
        let path = "sys/step-down";
        self.authorize_endpoint(&session, token, Operation::Update, path)
            .await?;
        match self.backend.step_down().await {
            // Nobody to take over, or it happened already: as a real server,
            // which simply stands again.
            Ok(()) | Err(PhysicalError::Refused { .. } | PhysicalError::NotLeader) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// `PUT sys/seal`, on this node only. Without a cluster or already sealed
    /// there is nothing to protect: no token is asked for. A joiner that still
    /// answers its leader stops that, and forgets the unseal key.
    ///
    /// # Errors
    /// `PermissionDenied`.
    pub async fn seal(&self, token: Option<&str>) -> Result<(), VaultError> {
        if self.unsealed.load().is_none() {
            self.give_up_answering().await;
            return Ok(());
        }
        // Without a quorum nobody can confirm a read; closing must still work.
        let session = match self.session().await {
            Err(VaultError::Physical(_)) => self.session_over(self.backend.local()).await?,
            session => session?,
        };
        self.authorize_endpoint(&session, token, Operation::Update, "sys/seal")
            .await?;
        self.shutdown().await;
        Ok(())
    }

    /// Hands over leadership, seals, takes no part any longer.
    pub async fn shutdown(&self) {
        let _guard = self.lifecycle.lock().await;
        lock(&self.auto_seal).is_sealed_on_request = true;
        if self.is_active() {
            let handed_over = tokio::time::timeout(HAND_OVER_WITHIN, self.backend.step_down());
            if let Ok(Err(error)) = handed_over.await {
                tracing::info!(%error, "sealing without transferring leadership");
            }
        }
        self.close_barrier();
        lock(&self.active_state).stop_due = false;
        self.backend.stop().await;
        tracing::info!("vault is sealed");
    }

    /// After storage was replaced: the log entry that did it must still reach
    /// the others, or they would wait for a quorum that never returns.
    pub(in crate::vault) fn stop_after_replacement(&self) {
        lock(&self.active_state).stop_due = true;
        let this = self.this.clone();
        tokio::spawn(async move {
            let (begun, mut farewell) = (Instant::now(), Farewell::default());
            loop {
                tokio::time::sleep(FAREWELL_POLL).await;
                let Some(vault) = this.upgrade() else { return };
                if !lock(&vault.active_state).stop_due {
                    return;
                }
                if farewell.is_over(begun.elapsed(), &vault.backend.status()) {
                    let _guard = vault.lifecycle.lock().await;
                    vault.stop_if_due().await;
                    return;
                }
            }
        });
    }

    /// Whoever unseals before the farewell is over ends it. The caller holds the
    /// lifecycle lock.
    pub(in crate::vault) async fn stop_if_due(&self) {
        if std::mem::take(&mut lock(&self.active_state).stop_due) {
            self.backend.stop().await;
        }
    }

    /// Waits until this node is active or knows who is; not forever.
    pub(in crate::vault) async fn wait_until_serving(&self) {
        if !self.has_joined() {
            // Unsealed over shared storage, and in no cluster yet, or no longer.
            return;
        }
        let mut leadership = self.backend.leadership();
        // Or it has to seal again: storage is another cluster's by now.
        let is_sealed = || self.unsealed.load().is_none();
        // A node that has won the election is not active until it commits an entry.
        let own = self.backend.node_id();
        let follows = |seen: &Leadership| seen.leader.as_ref().is_some_and(|it| it.node_id != own);
        let serving = leadership.wait_for(|seen| seen.is_leader || follows(seen) || is_sealed());
        // Late is not wrong: the caller reports what there is.
        let _ = tokio::time::timeout(SERVING_WITHIN, serving).await;
    }
}

pub(in crate::vault) fn as_url(cluster_address: &str) -> String {
    if cluster_address.is_empty() {
        return String::new();
    }
    format!("https://{cluster_address}")
}
