//! What the node reports about its seal.

use std::sync::Mutex;

use serde_json::{Map, Value};

use super::join::is_join_interrupted;
use super::phase::Cause;
use super::{Seal, absence};
use crate::physical::{Physical, Problem};
use crate::seal::Progress;
use crate::vault::storage::SEAL_CONFIG;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::{Result, SealStatus, lock};

const EMERGENCY: &str = "this node was opened by emergency unseal, and needs recovery keys after \
                         every restart: restore the key service, or configure a new seal and run \
                         `operator unseal -emergency -migrate`";
const KEYS_REPLACED: &str = "this node sealed itself because its keys no longer open the storage, \
                             which was restored or rekeyed: unseal it with the current key shares, \
                             which after a restore are those of the snapshot or backup";
const RESTORED: &str = "another cluster's snapshot was restored while this node was offline: unseal \
                        it with the keys of that snapshot";
const MIGRATION_PENDING: &str = "a seal migration is pending: run `operator unseal -migrate`";
const INTERRUPTED: &str = "this node has a log but no keys, as after an interrupted join: a \
                           retry_join stanza that leads to its cluster resumes the join";

/// What status requests last read, so that a database that is down does not make the node look
/// uninitialized. Only they may use it.
#[derive(Default)]
pub(super) struct LastKnown(Mutex<Option<StoredSeal>>);

#[derive(Clone)]
struct StoredSeal {
    is_initialized: bool,
    /// `None` also if it is malformed.
    config: Option<SealConfig>,
}

impl LastKnown {
    pub(super) async fn seal_config(&self, backend: &dyn Physical) -> Result<Option<SealConfig>> {
        Ok(self.read(backend).await?.config)
    }

    async fn read(&self, backend: &dyn Physical) -> Result<StoredSeal> {
        let view = backend.local();
        let read = async {
            Ok(StoredSeal {
                is_initialized: view.value(SEAL_CONFIG).await?.is_some(),
                config: SealConfig::read(&*view).await?,
            })
        };
        match read.await {
            Ok(stored) => Ok(lock(&self.0).insert(stored).clone()),
            Err(error) => lock(&self.0).clone().ok_or(error),
        }
    }
}

impl Seal {
    /// The stored seal configuration, or else the one from a join challenge.
    pub(crate) async fn seal_config(&self) -> Option<SealConfig> {
        let joined_by = || self.joiner.seal_config();
        if let Some(successor) = lock(&self.state).phase.successor() {
            return Some(successor.seal_config());
        }
        // A removed member that rejoins needs the cluster's current shares.
        if self.storage.is_removed()
            && let Some(config) = joined_by()
        {
            return Some(config);
        }
        let stored = self.last_known.seal_config(&*self.backend).await;
        stored.ok().flatten().or_else(joined_by)
    }

    /// `GET sys/seal-status`; never waits for an operation in progress.
    pub(crate) async fn seal_status(&self) -> SealStatus {
        let initialized = self.initialized().await;
        let config = self.seal_config().await;
        let kind = self.seals().kind().to_owned();
        let unsealed = self.storage.keys();
        let state = lock(&self.state);
        let progress = state.phase.progress();
        // A member that was away takes the current shares or its own, and shows the current ones.
        let given = progress.map_or(0, Progress::count);
        let current = state.absence.seal().filter(|_| unsealed.is_none());
        let current = current.filter(|it| given < usize::from(it.secret_threshold));
        let config = current.cloned().or(config);
        SealStatus {
            kind,
            initialized,
            sealed: unsealed.is_none(),
            threshold: config.as_ref().map_or(0, |config| config.secret_threshold),
            shares: config.as_ref().map_or(0, |config| config.secret_shares),
            progress: progress.map_or(0, |progress| {
                u8::try_from(progress.count()).unwrap_or(u8::MAX)
            }),
            nonce: progress.map_or_else(String::new, |progress| progress.nonce().to_owned()),
            cluster_name: unsealed.as_ref().map(|keys| keys.cluster.name.clone()),
            cluster_id: unsealed.as_ref().map(|keys| keys.cluster.id.clone()),
            removed_from_cluster: self.storage.is_removed(),
        }
    }

    /// Whether the node is initialized, has joined a cluster, or holds a join challenge.
    pub(crate) async fn initialized(&self) -> bool {
        let is_stored = self.backend.log().is_some() && self.backend.is_member();
        if is_stored || !self.storage.is_sealed() || self.joiner.has_challenge() {
            return true;
        }
        let stored = self.last_known.read(&*self.backend).await;
        stored.map_or(
            self.backend.is_member() && self.storage.is_ha_only(),
            |it| it.is_initialized,
        )
    }

    /// Why the node is sealed or cannot maintain its seal, with the remedy.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        let (is_sealed, is_awaiting) = (self.storage.is_sealed(), self.is_awaiting_storage());
        let is_stranded = is_sealed && !self.joiner.has_challenge() && is_join_interrupted(self);
        let failure = lock(&self.auto_seal).warning.clone();
        let state = lock(&self.state);
        let is_emergency = state.phase.opened_with().is_emergency;
        let cause = match state.phase.cause().filter(|_| !is_awaiting) {
            Some(Cause::KeysReplaced) => Some(KEYS_REPLACED),
            Some(Cause::Restored(_)) => Some(RESTORED),
            Some(Cause::MigrationPending) => Some(MIGRATION_PENDING),
            Some(Cause::Start | Cause::Request) | None => None,
        };
        let texts = [
            cause.map(str::to_owned),
            absence::warning(&state, is_sealed),
            is_emergency.then(|| EMERGENCY.to_owned()),
            is_stranded.then(|| INTERRUPTED.to_owned()),
            failure,
        ];
        texts.into_iter().flatten().map(Problem::warning)
    }

    pub(crate) fn join_status(&self) -> Map<String, Value> {
        let is_catching_up = lock(&self.state).phase.is_catching_up();
        self.joiner.status(is_catching_up)
    }
}
