//! The released methods that report the node's state.

use serde_json::{Map, Value};

use super::metrics;
use crate::physical::RaftStatus;
use crate::physical::measure::Metric;
use crate::vault::mounts::gauges;
use crate::vault::policies::Operation;
use crate::vault::seal::AutoSealStatus;
use crate::vault::system::usage;
use crate::vault::{Health, LeaderStatus, Method, SealStatus, Vault, VaultError, as_url};

impl Vault {
    /// `GET sys/health`.
    pub async fn health(&self) -> Health {
        let unsealed = self.storage.keys();
        Health {
            initialized: self.seal.initialized().await,
            sealed: unsealed.is_none(),
            standby: !self.storage.is_active(),
            cut_off: unsealed.is_some() && self.storage.is_cut_off(),
            removed: self.storage.is_removed(),
            lag: unsealed.as_ref().and_then(|_| self.storage.lag()),
            cluster_name: unsealed.as_ref().map(|keys| keys.cluster.name.clone()),
            cluster_id: unsealed.as_ref().map(|keys| keys.cluster.id.clone()),
        }
    }

    /// `GET sys/leader`.
    ///
    /// # Errors
    /// `Sealed`.
    pub async fn leader(&self) -> Result<LeaderStatus, VaultError> {
        if self.storage.is_sealed() {
            return Err(VaultError::Sealed);
        }
        let seen = self.storage.backend().leadership().borrow().clone();
        let backend = self.storage.backend();
        // Raft's indexes do not describe the data in other storage.
        let status = (backend.log()).map_or_else(RaftStatus::default, |_| backend.status());
        let leader = seen.leader.filter(|_| !self.storage.is_cut_off());
        let leader = leader.unwrap_or_default();
        let cluster_address = if seen.is_leader && leader.cluster_address.is_empty() {
            self.storage.options().cluster_address.clone()
        } else {
            leader.cluster_address
        };
        Ok(LeaderStatus {
            alone: backend.membership().is_none(),
            is_self: seen.is_leader,
            active_time: seen.is_leader.then(|| self.storage.active_since()),
            leader_address: if seen.is_leader {
                self.storage.options().api_address.clone()
            } else {
                leader.api_address
            },
            leader_cluster_address: as_url(&cluster_address),
            raft_committed_index: status.commit_index,
            raft_applied_index: status.applied_index,
        })
    }

    /// This node's metrics. With `is_open` any client may read them, even on a sealed node.
    ///
    /// # Errors
    /// `Sealed` and `PermissionDenied`, unless `is_open`.
    pub async fn metrics(
        &self,
        token: Option<&str>,
        is_open: bool,
    ) -> Result<Vec<Metric>, VaultError> {
        if !is_open && token.is_none() && !self.storage.is_sealed() {
            // An unauthenticated request must not cause a token lookup.
            self.audit_denial(Method::Read, None).await;
            return Err(VaultError::PermissionDenied);
        }
        // A local view, because metrics matter most when there is no quorum.
        let (context, asked) = (super::ambient::current(), (Operation::Read, "sys/metrics"));
        let session = match is_open {
            true => self.storage.local_session().await.ok(),
            false => {
                self.pipeline
                    .authorize_locally(&context, token, asked)
                    .await?
            }
        };
        let mut metrics = metrics::of_node(&self.storage, &self.members);
        metrics.push(self.watch.metric());
        if let Some(session) = session.as_ref().filter(|_| self.storage.serves_clients()) {
            metrics.extend(self.tokens.quota_metrics(session).await);
            metrics.extend(usage::metrics(&self.storage, &self.tokens, session).await);
            metrics.extend(self.tokens.expiry_metrics());
            metrics.extend(gauges::metrics(session).await);
        }
        metrics.extend(self.backups.last_save_metric());
        let has_schedules = self.storage.is_active() && self.storage.log().is_ok();
        if let Some(session) = session.filter(|_| has_schedules) {
            metrics.extend(self.backups.auto_snapshot_metrics(&session).await);
            metrics.extend(self.replication.dr_metrics(&session).await);
        }
        Ok(metrics)
    }

    /// `GET sys/seal-status`; never waits for an operation in progress.
    pub async fn seal_status(&self) -> SealStatus {
        self.seal.seal_status().await
    }

    /// Never contacts the key service.
    #[doc(hidden)]
    pub async fn auto_seal_status(&self) -> AutoSealStatus {
        self.seal.auto_seal_status().await
    }

    /// Whether the node is initialized, has joined a cluster, or holds a join challenge.
    pub async fn initialized(&self) -> bool {
        self.seal.initialized().await
    }

    /// `GET sys/storage/raft/join/status`.
    pub async fn join_status(&self) -> Map<String, Value> {
        self.seal.join_status()
    }

    /// `replication_dr_mode` of `sys/health`.
    #[doc(hidden)]
    pub async fn dr_mode(&self) -> &'static str {
        self.replication.dr_mode().await
    }
}
