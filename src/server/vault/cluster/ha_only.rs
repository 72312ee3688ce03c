//! Where raft elects, and the entries live in storage that all nodes reach:
//! a cluster is bootstrapped over storage that is there already, and who wants
//! to join finds the leader in the storage.
//!
//! The active node writes its address to `core/leader/<uuid>`, as OpenBao does.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::logical::bad;
use crate::physical::{Leadership, PhysicalError, RaftRole};
use crate::vault::cluster::autopilot_paths::{AUTOPILOT, encode};
use crate::vault::cluster::join_status::JoinFailure;
use crate::vault::cluster::peer_keyring::first_keyring;
use crate::vault::lifecycle::active::SERVING_WITHIN;
use crate::vault::lifecycle::seal_state::Unsealed;
use crate::vault::storage::{Batch, CLUSTER_INFO, PEER_KEYRING, Session};
use crate::vault::{JoinBody, JoinTarget, Vault, VaultError, lock, text_field, uuid};

/// Where the active node's address is.
const LEADER_PREFIX: &str = "core/leader/";

/// Before a node that is being elected is asked again to write.
const ELECTION_PAUSE: Duration = Duration::from_millis(100);

/// What the status of a join calls the storage, among addresses.
const STORAGE: &str = "storage";

const ADDRESS_GIVEN: &str = "leader API address and auto-join metadata must be unset when raft is \
                             used exclusively for HA";

impl Vault {
    /// `POST sys/storage/raft/bootstrap`: a cluster of this node over storage
    /// that was initialised without one. With `force`, which takes a token, also
    /// over storage whose cluster is lost; what is left of that one can write
    /// no more.
    ///
    /// # Errors
    /// `BadRequest` when sealed; `Internal` with a real server's texts where
    /// there is a cluster already.
    pub async fn raft_bootstrap(&self, token: Option<&str>, force: bool) -> Result<(), VaultError> {
        super::takeover::bootstrap(self, token, force).await
    }

    /// A cluster of one that has no peer keyring yet gets one; one whose
    /// entries are another's, from an archive or a migration, an id of its own, too. The caller holds the lifecycle lock. A crash
    /// leaves it as it was, to be done at the next unseal.
    pub(in crate::vault) async fn finish_bootstrap(
        &self,
        keys: &Unsealed,
    ) -> Result<(), VaultError> {
        let elects = self.backend.raft_role() == RaftRole::Election;
        let keyring = first_keyring(self, keys).await?;
        self.backend.start(keyring.to_vec().into()).await?;
        let deadline = Instant::now() + SERVING_WITHIN;
        // What was another's storage brings its own.
        let has_policy = self.backend.local().value(AUTOPILOT).await?.is_some();
        loop {
            let mut batch = Batch::new(&keys.barrier);
            batch.put(PEER_KEYRING, &keyring);
            if !has_policy {
                batch.put(AUTOPILOT, &encode(&self.autopilot_initial));
            }
            if !elects {
                let info = json!({"name": keys.cluster.name, "id": uuid()});
                batch.put(CLUSTER_INFO, info.to_string().as_bytes());
            }
            match self.commit(batch).await {
                // The election is still under way.
                Err(PhysicalError::NotLeader) if Instant::now() < deadline => {
                    tokio::time::sleep(ELECTION_PAUSE).await;
                }
                written => break written.map(drop)?,
            }
        }
        let (opened, peer_keys) = self.open_local(keys.unseal_key.clone()).await?;
        self.backend.set_tls_keyring(peer_keys)?;
        self.opened(opened);
        tracing::info!("created the raft cluster's first TLS keyring");
        Ok(())
    }

    /// What a request to join must be where the storage tells who leads.
    ///
    /// # Errors
    /// `Internal` with a real server's texts.
    pub(in crate::vault) fn check_join_by_storage(
        &self,
        body: &JoinBody,
    ) -> Result<(), VaultError> {
        if self.unsealed.load().is_none() {
            return internal("node must be unsealed before joining");
        }
        if !body.leader_api_addr.is_empty() || !body.auto_join.is_empty() {
            return internal(ADDRESS_GIVEN);
        }
        Ok(())
    }

    /// Joins by any of `targets`; one that names nobody means the leader that
    /// the storage names.
    pub(in crate::vault) async fn join_by_storage(
        &self,
        targets: &[JoinTarget],
        non_voter: bool,
    ) -> Result<(), VaultError> {
        if self.has_joined() || lock(&self.seal_state).joining {
            return Ok(());
        }
        let session = self.session().await?;
        let named = self.name_leader(&session, targets).await?;
        let unseal_key = session.unsealed.unseal_key.clone();
        drop(session);
        self.hold_challenge(named.into(), non_voter, false).await?;
        // The cluster is alive.
        super::takeover::take_permit(self).await?;
        let joined = self.finish_join(unseal_key).await;
        lock(&self.seal_state).forget_join();
        joined
    }

    async fn name_leader(
        &self,
        session: &Session,
        targets: &[JoinTarget],
    ) -> Result<Vec<JoinTarget>, VaultError> {
        let mut named = targets.to_vec();
        if !named.iter().any(names_nobody) {
            return Ok(named);
        }
        let leader = advertised_leader(session).await;
        let failure = leader.as_ref().err().map(ToString::to_string);
        let failure = failure.map(|reason| (JoinFailure::Uninitialized, reason));
        lock(&self.join_trace).note(STORAGE, failure);
        match leader {
            Ok(address) => {
                for target in named.iter_mut().filter(|target| names_nobody(target)) {
                    target.leader_api_addr.clone_from(&address);
                }
            }
            Err(error) => {
                // The others are asked all the same.
                named.retain(|target| !names_nobody(target));
                if named.is_empty() {
                    return Err(error);
                }
            }
        }
        Ok(named)
    }

    /// The active node says where it is, once in each term.
    pub(in crate::vault) async fn advertise(&self, seen: &Leadership, keys: &Unsealed) {
        if self.backend.raft_role() != RaftRole::Election || !seen.is_leader {
            return;
        }
        if lock(&self.active_state).advertised == Some(seen.term) {
            return;
        }
        match self.write_leader(keys).await {
            Ok(()) => lock(&self.active_state).advertised = Some(seen.term),
            Err(error) => {
                tracing::warn!(%error, "failed to advertise this node's address in storage")
            }
        }
    }

    async fn write_leader(&self, keys: &Unsealed) -> Result<(), VaultError> {
        let reader = self.backend.confirmed().await?;
        let mut batch = Batch::new(&keys.barrier);
        for name in reader.list(LEADER_PREFIX).await? {
            batch.delete(&format!("{LEADER_PREFIX}{name}"));
        }
        drop(reader);
        let advertisement = json!({
            "redirect_addr": self.options.api_address,
            "cluster_addr": crate::vault::lifecycle::active::as_url(&self.options.cluster_address),
        });
        let path = format!("{LEADER_PREFIX}{}", uuid());
        batch.put(&path, advertisement.to_string().as_bytes());
        self.commit(batch).await?;
        Ok(())
    }
}

fn names_nobody(target: &JoinTarget) -> bool {
    target.leader_api_addr.is_empty() && target.auto_join.is_none()
}

async fn advertised_leader(session: &Session) -> Result<String, VaultError> {
    let names = session.reader.list(LEADER_PREFIX).await?;
    let Some(name) = names.first() else {
        return internal("unable to fetch leadership entry");
    };
    let json = session.value(&format!("{LEADER_PREFIX}{name}")).await?;
    let fields = json.and_then(|json| serde_json::from_slice(&json).ok());
    let address = fields.map(|fields| text_field(&fields, "redirect_addr").to_owned());
    match address.filter(|address| !address.is_empty()) {
        Some(address) => Ok(address),
        None => internal("unable to read leadership entry"),
    }
}

fn internal<T>(text: &str) -> Result<T, VaultError> {
    Err(VaultError::Internal(text.to_owned()))
}

impl Vault {
    /// For what only a log of all entries can do.
    pub fn needs_raft_storage(&self) -> Result<(), VaultError> {
        match self.backend.raft_role() {
            RaftRole::Storage => Ok(()),
            RaftRole::Election => bad("raft storage is not in use"),
            RaftRole::None => Err(VaultError::UnsupportedPath),
        }
    }
}
