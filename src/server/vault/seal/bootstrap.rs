//! Makes a cluster of this node over data that it did not initialize: a snapshot, a migrated
//! store, or a database.

use std::time::{Duration, Instant};

use serde_json::json;
use tokio::sync::MutexGuard;

use super::Seal;
use super::unseal::open_local;
use crate::logical::bad;
use crate::physical::PhysicalError;
use crate::vault::members::autopilot_paths::AUTOPILOT;
use crate::vault::storage::{
    Batch, CLUSTER_INFO, Committed, PEER_KEYRING, SERVING_WITHIN, Unsealed,
};
use crate::vault::{Result, VaultError, internal, uuid};

/// The delay between write attempts during an election.
const ELECTION_PAUSE: Duration = Duration::from_millis(100);

impl Seal {
    /// Whether the node may bootstrap a cluster from an archive.
    pub(crate) async fn may_found(&self) -> Result<()> {
        self.needs_no_cluster().await?;
        self.joiner.refuse_beside_a_cluster().await
    }

    /// As [`Self::may_found`], without contacting other nodes.
    pub(crate) async fn needs_no_cluster(&self) -> Result<()> {
        if let Some(leader) = self.joiner.awaited_leader() {
            return bad(format!(
                "this node is waiting for unseal keys to join the cluster of {leader}: to \
                 initialize a new cluster, restart it without a retry_join stanza for that \
                 cluster"
            ));
        }
        if self.initialized().await {
            return Err(VaultError::Sealed);
        }
        self.joiner.refuse_with_self_init()?;
        self.storage.log()?;
        if self.backend.cluster_id().is_some() {
            return bad(
                "the data directory was prepared for joining a cluster: use an empty one to \
                 initialize a new cluster",
            );
        }
        Ok(())
    }

    /// As [`Self::needs_no_cluster`], and keeps `init` and `join` out until the guard is dropped.
    pub(crate) async fn lock_without_cluster(&self) -> Result<MutexGuard<'_, ()>> {
        let guard = self.transition.lock().await;
        self.needs_no_cluster().await.map(|()| guard)
    }
}

/// Gives a single-node cluster its first peer keyring, and a new id if its entries came from an
/// archive or a migration. After a crash, the next unseal repeats this. A keyring in shared
/// storage stays unless `may_replace` is set. The caller holds the transition lock.
pub(super) async fn finish_bootstrap(
    seal: &Seal,
    keys: &Unsealed,
    may_replace: bool,
) -> Result<()> {
    let elects = seal.storage.is_ha_only();
    let keyring = seal.members.first_keyring(keys).await?;
    seal.backend.start(keyring.to_vec().into()).await?;
    let deadline = Instant::now() + SERVING_WITHIN;
    // Storage from another cluster brings its own autopilot configuration.
    let has_policy = seal.backend.local().value(AUTOPILOT).await?.is_some();
    loop {
        let mut batch = Batch::new(&keys.barrier);
        batch.expect(keys.fence.0, Some(&keys.fence.1));
        // Full storage must open too, or nobody could delete from it.
        batch.begin_removal();
        // A database restore may have brought back the entries that were absent.
        if elects && !may_replace {
            batch.expect(PEER_KEYRING, None);
        }
        if elects && !has_policy {
            batch.expect(AUTOPILOT, None);
        }
        batch.put(PEER_KEYRING, &keyring);
        if !has_policy {
            seal.members.put_initial_autopilot(&mut batch);
        }
        if !elects {
            let info = json!({"name": keys.cluster.name, "id": uuid()});
            batch.put(CLUSTER_INFO, info.to_string().as_bytes());
        }
        match seal.storage.commit(batch).await {
            // The election is still under way.
            Err(PhysicalError::NotLeader) if Instant::now() < deadline => {
                tokio::time::sleep(ELECTION_PAUSE).await;
            }
            Ok(Committed::Conflict) => {
                return internal(
                    "the stored keys changed during the bootstrap: restart and unseal this node",
                );
            }
            written => break written.map(drop)?,
        }
    }
    let (opened, peer_keys) = open_local(seal, keys.unseal_key.clone()).await?;
    seal.backend.set_tls_keyring(peer_keys)?;
    seal.opened(opened);
    tracing::info!("created the raft cluster's first TLS keyring");
    Ok(())
}

/// Opens storage that has no peer keyring. The caller holds the transition lock.
pub(crate) async fn open_without_keyring(seal: &Seal, unsealed: Unsealed) -> Result<()> {
    let is_storage = seal.backend.log().is_some();
    let own = seal.backend.node_id();
    let (_, servers) = seal.backend.servers();
    if !is_storage || servers.iter().all(|server| server.node_id == own) {
        let finished = finish_bootstrap(seal, &unsealed, false).await;
        if finished.is_err() {
            // The node stays sealed.
            seal.backend.stop().await;
        }
        return finished;
    }
    // The node stopped during its join, before the cluster's keyring had arrived.
    let keys = seal.members.keys_to_ask_with(&unsealed.unseal_key);
    seal.backend.start(keys).await?;
    seal.opened(unsealed);
    Ok(())
}
