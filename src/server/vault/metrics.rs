//! `sys/metrics`: how this node is doing, in numbers. Names are those of real
//! servers where they mean the same; all others begin with `holdfast`.

use super::policies::Operation;
use super::{Vault, VaultError};
use crate::physical::RaftRole;
use crate::physical::measure::{Measured, Metric};

impl Vault {
    /// What is measured of this node. `is_open`: for anybody, sealed or not.
    ///
    /// # Errors
    /// `Sealed` and `PermissionDenied` unless it is open.
    pub async fn metrics(
        &self,
        token: Option<&str>,
        is_open: bool,
    ) -> Result<Vec<Metric>, VaultError> {
        if !is_open && token.is_none() && self.unsealed.load().is_some() {
            // Strangers cost the storage nothing.
            self.audit_denial(super::Method::Read, None).await;
            return Err(VaultError::PermissionDenied);
        }
        // No confirmed picture: they are wanted most when there is no quorum.
        let session = match self.session_over(self.backend.local()).await {
            Ok(session) => Some(session),
            Err(_) if is_open => None,
            Err(error) => return Err(error),
        };
        if let Some(session) = session.as_ref().filter(|_| !is_open) {
            self.authorize_endpoint(session, token, Operation::Read, "sys/metrics")
                .await?;
        }
        let mut metrics = self.backend.metrics();
        metrics.extend(self.own_state());
        if self.backend.raft_role() != RaftRole::None {
            metrics.extend(self.raft_positions());
            metrics.extend(self.members_health());
        }
        let has_schedules = self.is_active() && self.needs_raft_storage().is_ok();
        if let Some(session) = session.filter(|_| has_schedules) {
            metrics.extend(self.auto_snapshot_metrics(&session).await);
            metrics.extend(self.dr_metrics(&session).await);
        }
        Ok(metrics)
    }

    fn cluster_name(&self) -> String {
        let unsealed = self.unsealed.load();
        let name = unsealed.as_ref().map(|held| held.cluster.name.clone());
        name.unwrap_or_default()
    }

    fn own_state(&self) -> [Metric; 2] {
        let cluster = self.cluster_name();
        let is_unsealed = self.unsealed.load().is_some();
        let is_active = is_unsealed && self.is_active();
        [
            Metric::gauge("vault.core.unsealed", "1 if unsealed.", number(is_unsealed)),
            Metric::gauge("vault.core.active", "1 if active.", number(is_active)),
        ]
        .map(|metric| metric.of("cluster", &cluster))
    }

    fn raft_positions(&self) -> Vec<Metric> {
        let status = self.backend.status();
        let (cluster, own) = (self.cluster_name(), self.backend.node_id());
        let pending = status.commit_index.saturating_sub(status.applied_index);
        let mut metrics: Vec<Metric> = [
            (
                "vault.raft_storage.stats.term",
                "Current raft term.",
                status.term,
            ),
            (
                "vault.raft_storage.stats.commit_index",
                "Index of the last entry known to be committed.",
                status.commit_index,
            ),
            (
                "vault.raft_storage.stats.applied_index",
                "Index of the last applied entry.",
                status.applied_index,
            ),
            (
                "vault.raft_storage.stats.fsm_pending",
                "Entries committed and not applied.",
                pending,
            ),
        ]
        .map(|(name, about, value)| {
            let metric = Metric::gauge(name, about, value as f64);
            metric.of("cluster", &cluster).of("peer_id", &own)
        })
        .into();
        let members = self.backend.servers().1.len();
        metrics.push(Metric::gauge(
            "vault.raft.peers",
            "Members of the cluster, this node included.",
            members as f64,
        ));
        if let Some(lag) = status.lag {
            metrics.push(Metric::gauge(
                "holdfast.standby.lag_entries",
                "Entries that the leader has committed and this node has not applied.",
                lag.entries as f64,
            ));
            metrics.extend(lag.milliseconds.map(|milliseconds| {
                Metric::gauge(
                    "holdfast.standby.lag_ms",
                    "Milliseconds since this node's state was last known to match the leader's.",
                    milliseconds as f64,
                )
            }));
        }
        metrics
    }

    /// As the active node sees them; nothing on others.
    fn members_health(&self) -> Vec<Metric> {
        let Ok(health) = self.backend.cluster_health() else {
            return Vec::new();
        };
        let contact = Measured::Summary(self.member_silence.read());
        let mut metrics = vec![
            Metric::gauge(
                "vault.autopilot.healthy",
                "1 if every member is healthy.",
                number(health.healthy),
            ),
            Metric::gauge(
                "vault.autopilot.failure_tolerance",
                "Voters that may fail before the quorum is lost.",
                health.failure_tolerance as f64,
            ),
            Metric::new(
                "vault.raft.leader.lastContact",
                "Milliseconds since the leader's last contact with a member, sampled twice a \
                 second.",
                contact,
            ),
        ];
        for server in &health.servers {
            let id = server.node_id.as_str();
            metrics.push(
                Metric::gauge(
                    "vault.autopilot.node.healthy",
                    "1 if this member is healthy.",
                    number(server.healthy),
                )
                .of("node_id", id),
            );
        }
        metrics.extend(self.followers());
        metrics
    }

    fn followers(&self) -> Vec<Metric> {
        let status = self.backend.status();
        let mut metrics = Vec::new();
        for (id, (match_index, silence)) in &status.peers {
            let behind = status.commit_index.saturating_sub(*match_index);
            let behind = Metric::gauge(
                "vault.raft_storage.follower.applied_index_delta",
                "Committed entries not yet replicated to this member.",
                behind as f64,
            );
            metrics.push(behind.of("peer_id", id));
            metrics.extend(silence.map(|milliseconds| {
                let silence = Metric::gauge(
                    "vault.raft_storage.follower.last_heartbeat_ms",
                    "Milliseconds since the leader's last contact with this member.",
                    milliseconds as f64,
                );
                silence.of("peer_id", id)
            }));
        }
        metrics
    }

    /// Called twice a second while this node is active.
    pub(super) fn note_member_silence(&self) {
        for (_, silence) in self.backend.status().peers.values() {
            if let Some(milliseconds) = silence {
                self.member_silence.note(*milliseconds as f64);
            }
        }
    }
}

fn number(is_so: bool) -> f64 {
    f64::from(u8::from(is_so))
}
