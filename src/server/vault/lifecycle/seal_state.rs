//! Sealed, unsealed and in between: the configuration of the seal, the keys
//! held while unsealed, and how they are checked against storage.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::barrier::{
    Barrier, BarrierError, KEYRING_PATH, Keyring, ROOT_KEY_PATH, RootKey, STORED_ROOT_KEY_PATH,
    UNSEAL_KEY_PATH, UnsealKey, upgrade_path,
};
use crate::logical::bad;
use crate::physical::{PhysicalError, RaftRole, Reader};
use crate::seal::Progress;
use crate::types::StoredValue;
use crate::vault::auto_seal::{RECOVERY_CONFIG, Seals};
use crate::vault::cluster::join::HeldJoin;
use crate::vault::identity::IdentityCache;
use crate::vault::lifecycle::absence::Absence;
use crate::vault::lifecycle::consent::Consents;
use crate::vault::lifecycle::key_usage::KeyUsage;
use crate::vault::lifecycle::successor::Successor;
use crate::vault::mounts::MountCache;
use crate::vault::pipeline::FolderCache;
use crate::vault::policies::AclCache;
use crate::vault::replication::{Role, handed_over_root_key};
use crate::vault::storage::{CLUSTER_INFO, SEAL_CONFIG, decryption_failed, malformed};
use crate::vault::tokens::TokenCache;
use crate::vault::{SealStatus, Vault, VaultError, lock};

/// The default seal type.
pub(in crate::vault) const SHAMIR: &str = "shamir";

const KEYS_REPLACED: &str = "this node sealed itself because its keys no longer open the storage, \
                             which was restored or rekeyed: unseal it with the current key shares, \
                             which after a restore are those of the snapshot or backup";

/// What `core/seal-config` says, and what a leader tells a joiner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::vault) struct SealConfig {
    #[serde(rename = "type")]
    pub(in crate::vault) kind: String,
    pub(in crate::vault) secret_shares: u8,
    pub(in crate::vault) secret_threshold: u8,
    #[serde(default)]
    pgp_keys: Option<Vec<String>>,
    #[serde(default)]
    nonce: String,
    #[serde(default)]
    backup: bool,
}

impl SealConfig {
    pub(in crate::vault) fn shamir(secret_shares: u8, secret_threshold: u8) -> Self {
        Self {
            kind: SHAMIR.to_owned(),
            secret_shares,
            secret_threshold,
            pgp_keys: None,
            nonce: String::new(),
            backup: false,
        }
    }

    /// `None` also when it is not sound.
    pub(in crate::vault) fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().filter(Self::is_sound)
    }

    /// Checks what a stranger sent or an archive held.
    pub(in crate::vault) fn is_sound(&self) -> bool {
        (self.is_auto() || 0 < self.secret_threshold) && self.secret_threshold <= self.secret_shares
    }

    /// Old Shamir clusters leave the type out.
    pub(in crate::vault) fn is_auto(&self) -> bool {
        !self.kind.is_empty() && self.kind != SHAMIR
    }

    /// The stored configuration. For an auto seal the counts are those of the recovery
    /// shares, and may be zero.
    pub(in crate::vault) async fn read(reader: &dyn Reader) -> Result<Option<Self>, VaultError> {
        let stored = reader.value(SEAL_CONFIG).await?;
        let mut config = stored.and_then(|json| Self::parse(&json));
        if let Some(config) = config.as_mut().filter(|config| config.is_auto()) {
            let stored = reader.value(RECOVERY_CONFIG).await?;
            let recovery = stored.and_then(|json| Self::parse(&json));
            (config.secret_shares, config.secret_threshold) =
                recovery.map_or((0, 0), |it| (it.secret_shares, it.secret_threshold));
        }
        Ok(config)
    }

    /// Fails if the cluster was initialized with zero recovery shares.
    pub(in crate::vault) fn require_shares(self) -> Result<Self, VaultError> {
        match self.secret_threshold {
            0 => bad("the cluster has no recovery keys: create them at sys/rotate/recovery/init"),
            _ => Ok(self),
        }
    }
}

/// What is remembered while sealed.
#[derive(Default)]
pub(in crate::vault) struct SealState {
    pub(in crate::vault) progress: Option<Progress>,
    pub(in crate::vault) join: Option<HeldJoin>,
    /// The shares were right and the rest of joining goes on by itself.
    pub(in crate::vault) joining: bool,
    /// Whose shares are asked for instead of those of the storage here.
    pub(in crate::vault) successor: Option<Successor>,
    /// Why the node is sealed, with the remedy, unless an operator or a restart sealed it.
    pub(in crate::vault) cause: Option<&'static str>,
    pub(in crate::vault) absence: Absence,
}

impl SealState {
    /// Unless it is being answered.
    pub(in crate::vault) fn forget_join(&mut self) {
        if !self.joining {
            self.join = None;
        }
    }
}

/// The keys of an unsealed vault, as one stored keyring has them. Another
/// keyring makes another `Unsealed`.
pub(in crate::vault) struct Unsealed {
    /// Under an auto seal, the recovery key.
    pub(in crate::vault) unseal_key: UnsealKey,
    pub(in crate::vault) barrier: Barrier,
    pub(in crate::vault) key_usage: KeyUsage,
    /// The last attempt to count or rotate the key failed, and was logged.
    pub(in crate::vault) is_rotation_failing: AtomicBool,
    pub(in crate::vault) cluster: ClusterInfo,
    pub(in crate::vault) mounts: MountCache,
    pub(in crate::vault) tokens: TokenCache,
    pub(in crate::vault) acls: AclCache,
    pub(in crate::vault) identities: IdentityCache,
    pub(in crate::vault) folders: FolderCache,
    /// Every change of role rewrites the stored keyring, so it is constant here.
    pub(in crate::vault) dr_role: Role,
    /// As the keyring was read, for preconditions.
    pub(in crate::vault) keyring_stored: StoredValue,
    /// An entry that changes whenever the keyring does. See [`keyring_fence`].
    pub(in crate::vault) fence: (&'static str, StoredValue),
    /// Since when this keyring is open here.
    pub(in crate::vault) since: Instant,
    /// The way to its keys from older ones is gone.
    pub(in crate::vault) upgrades_forgotten: AtomicBool,
}

/// What clients see as the cluster's name and id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::vault) struct ClusterInfo {
    pub(in crate::vault) name: String,
    pub(in crate::vault) id: String,
}

/// The precondition of every write. The keyring grows with each rotation, so writes expect
/// the small root key entry instead, which is rewritten with it. Vault writes the two
/// separately, so the entry serves only if the active key encrypts it.
async fn keyring_fence(
    reader: &dyn Reader,
    barrier: &Barrier,
    keyring: &StoredValue,
) -> Result<(&'static str, StoredValue), VaultError> {
    let active_term = barrier.keyring().active_term().to_be_bytes();
    Ok(match reader.value(ROOT_KEY_PATH).await? {
        Some(stored) if stored.starts_with(&active_term) => (ROOT_KEY_PATH, stored),
        _ => (KEYRING_PATH, keyring.clone()),
    })
}

/// The key that the current shares combine to: `known`, or after a rekey the copy in the
/// barrier. Either must decrypt the stored root key, because OpenBao's seal migrations leave
/// a copy of a retired key behind.
async fn shamir_key(
    reader: &dyn Reader,
    barrier: &Barrier,
    keyring_stored: &StoredValue,
    known: UnsealKey,
) -> Result<UnsealKey, OpenError> {
    let read = async |path| reader.value(path).await.map_err(VaultError::from);
    let stored = read(STORED_ROOT_KEY_PATH).await?;
    let is_current = |key: &UnsealKey| {
        let root_key = key.open_root_key(stored.as_deref().unwrap_or_default());
        root_key.is_ok_and(|root_key| root_key == *barrier.keyring().root_key())
    };
    if is_current(&known) {
        return Ok(known);
    }
    let copy = plaintext(reader, barrier, UNSEAL_KEY_PATH).await?;
    let copy = copy.and_then(|key| UnsealKey::from_slice(&key).ok());
    match copy.filter(is_current) {
        Some(key) => Ok(key),
        // A database can change between two reads.
        None if read(KEYRING_PATH).await?.as_ref() != Some(keyring_stored) => {
            Err(replaced_meanwhile().into())
        }
        None => Err(OpenError::WrongRootKey),
    }
}

impl Unsealed {
    /// Opens what `reader` holds with the root key.
    pub(in crate::vault) async fn open(
        reader: &dyn Reader,
        root_key: &RootKey,
        unseal_key: UnsealKey,
        seals: &Seals,
    ) -> Result<Self, OpenError> {
        let missing = |path: &str| VaultError::Internal(format!("{path} is missing"));
        let keyring_stored = reader.value(KEYRING_PATH).await.map_err(VaultError::from)?;
        let keyring_stored = keyring_stored.ok_or_else(|| missing(KEYRING_PATH))?;
        let barrier = match Barrier::open(root_key, &keyring_stored) {
            Err(BarrierError::Authentication) => return Err(OpenError::WrongRootKey),
            opened => opened.map_err(decryption_failed)?,
        };
        let cluster = match plaintext(reader, &barrier, CLUSTER_INFO).await? {
            Some(json) => serde_json::from_slice(&json).map_err(|_| malformed(CLUSTER_INFO))?,
            None => ClusterInfo::default(),
        };
        let config = SealConfig::read(reader).await?;
        let unseal_key = match config.filter(SealConfig::is_auto) {
            None => shamir_key(reader, &barrier, &keyring_stored, unseal_key).await?,
            Some(_) => seals
                .recovery_key(reader, &barrier)
                .await?
                .ok_or_else(|| missing(SEAL_CONFIG))?,
        };
        Ok(Self {
            dr_role: Role::read(reader, &barrier).await?,
            fence: keyring_fence(reader, &barrier, &keyring_stored).await?,
            key_usage: KeyUsage::read(reader, &barrier).await?,
            is_rotation_failing: AtomicBool::new(false),
            unseal_key,
            barrier,
            cluster,
            mounts: MountCache::default(),
            tokens: TokenCache::default(),
            acls: AclCache::default(),
            identities: IdentityCache::default(),
            folders: FolderCache::default(),
            keyring_stored,
            since: Instant::now(),
            upgrades_forgotten: AtomicBool::new(false),
        })
    }

    fn has_shares_of(&self, other: &Self) -> bool {
        let (key, other) = (self.unseal_key.as_bytes(), other.unseal_key.as_bytes());
        key.ct_eq(other).into()
    }

    // Values are shared, not copied: almost always the pointers are equal.
    async fn fits(&self, reader: &dyn Reader) -> Result<bool, VaultError> {
        let keyring = reader.value(KEYRING_PATH).await?;
        let fence = reader.value(self.fence.0).await?;
        Ok(same(keyring.as_ref(), Some(&self.keyring_stored))
            && same(fence.as_ref(), Some(&self.fence.1)))
    }

    // The root key after it was replaced: stored under the active key of the
    // keyring. If that is newer than this node's, the keys in between are
    // stored under each other. `None`: there is no way to it.
    async fn newer_root_key(&self, reader: &dyn Reader) -> Result<Option<RootKey>, VaultError> {
        if let Some(root_key) =
            handed_over_root_key(self.barrier.keyring().root_key(), reader).await?
        {
            return Ok(Some(root_key));
        }
        let Some(stored) = reader.value(ROOT_KEY_PATH).await? else {
            return Ok(None);
        };
        let mut newer: Option<Barrier> = None;
        loop {
            let barrier = newer.as_ref().unwrap_or(&self.barrier);
            match barrier.decrypt(ROOT_KEY_PATH, &stored) {
                Ok(json) => return Ok(Keyring::parse_root_key_entry(&json).ok()),
                // Each turn knows one term more, or is the last.
                Err(BarrierError::UnknownTerm { .. }) => {
                    newer = upgraded(reader, barrier).await?;
                    if newer.is_none() {
                        return Ok(None);
                    }
                }
                Err(_) => return Ok(None),
            }
        }
    }
}

async fn upgraded(reader: &dyn Reader, barrier: &Barrier) -> Result<Option<Barrier>, VaultError> {
    let path = upgrade_path(barrier.keyring().active_term());
    let stored = reader.value(&path).await?;
    let json = stored.and_then(|stored| barrier.decrypt(&path, &stored).ok());
    let keyring = json.and_then(|json| barrier.keyring().upgraded(&json).ok());
    Ok(keyring.and_then(|keyring| Barrier::new(keyring).ok()))
}

/// Why storage did not open.
pub(in crate::vault) enum OpenError {
    /// It is encrypted under another root key.
    WrongRootKey,
    Other(VaultError),
}

impl From<VaultError> for OpenError {
    fn from(error: VaultError) -> Self {
        Self::Other(error)
    }
}

impl Vault {
    /// The seal's configuration: what storage says, else what a leader told
    /// us. Read anew each time, so that a restore cannot leave an old one.
    pub(in crate::vault) async fn seal_config(&self) -> Option<SealConfig> {
        let joined_by = || {
            let state = lock(&self.seal_state);
            state.join.as_ref().map(|join| join.seal_config.clone())
        };
        if let Some(successor) = &lock(&self.seal_state).successor {
            return Some(successor.seal_config());
        }
        // A removed member that joins again needs the shares of today.
        if self.is_removed()
            && let Some(config) = joined_by()
        {
            return Some(config);
        }
        let stored = SealConfig::read(self.backend.local().as_ref()).await;
        stored.ok().flatten().or_else(joined_by)
    }

    /// `GET sys/seal-status`; never waits for anything under way.
    pub async fn seal_status(&self) -> SealStatus {
        let initialized = self.initialized().await;
        let config = self.seal_config().await;
        let kind = self.seals().kind().to_owned();
        let unsealed = self.unsealed.load_full();
        let state = lock(&self.seal_state);
        let progress = state.progress.as_ref();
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
            removed_from_cluster: self.is_removed(),
        }
    }

    /// Whether there is a cluster here: initialised, joined, or a join
    /// challenge held.
    pub async fn initialized(&self) -> bool {
        let is_stored = self.backend.raft_role() == RaftRole::Storage && self.backend.is_member();
        if is_stored || self.unsealed.load().is_some() {
            return true;
        }
        {
            let state = lock(&self.seal_state);
            if state.join.is_some() || state.joining {
                return true;
            }
        }
        let stored = self.backend.local().value(SEAL_CONFIG).await;
        stored.is_ok_and(|config| config.is_some())
    }

    /// The keys that fit `reader`: the ones held, or newly opened ones after a
    /// rotation or restore. Storage of another cluster seals this node.
    pub(in crate::vault) async fn fresh(
        &self,
        held: Arc<Unsealed>,
        reader: &dyn Reader,
    ) -> Result<Arc<Unsealed>, VaultError> {
        if held.fits(reader).await? {
            return Ok(held);
        }
        let guard = self.lifecycle.lock().await;
        // Another request may have opened it meanwhile.
        let held = self.unsealed.load_full().ok_or(VaultError::Sealed)?;
        if held.fits(reader).await? {
            return Ok(held);
        }
        // Only the newest picture decides: the caller's may be from before a
        // restore that this node has been unsealed after.
        let newest = self.backend.local();
        if held.fits(newest.as_ref()).await? {
            return Err(replaced_meanwhile());
        }
        match Box::pin(self.reopen_or_unwrap(&held, newest.as_ref())).await {
            Ok(opened) => {
                tracing::info!("the keyring in storage changed: opened the new one");
                let peer_keys = self.keys_for_peers(newest.as_ref(), &opened).await?;
                self.backend.set_tls_keyring(peer_keys)?;
                let opened = Arc::new(opened);
                {
                    let mut consents = lock(&self.consents);
                    self.unsealed.store(Some(Arc::clone(&opened)));
                    if opened.dr_role != held.dr_role || !opened.has_shares_of(&held) {
                        // What waits for shares waits for those of another key.
                        *consents = Consents::default();
                    }
                }
                if !opened.fits(reader).await? {
                    return Err(replaced_meanwhile());
                }
                Ok(opened)
            }
            Err(OpenError::Other(error)) => Err(error),
            Err(OpenError::WrongRootKey) => {
                tracing::warn!(
                    "storage was replaced by another cluster's: sealing; \
                     unseal with the keys of the restored snapshot"
                );
                self.close_barrier();
                lock(&self.seal_state).cause = Some(KEYS_REPLACED);
                drop(guard);
                self.stop_after_replacement();
                Err(VaultError::Sealed)
            }
        }
    }

    /// The keyring in `reader`, opened by a node that holds an older one.
    pub(in crate::vault) async fn reopen(
        &self,
        held: &Unsealed,
        reader: &dyn Reader,
    ) -> Result<Unsealed, OpenError> {
        let unseal_key = held.unseal_key.clone();
        let root_key = held.barrier.keyring().root_key();
        match Unsealed::open(reader, root_key, unseal_key.clone(), &self.seals()).await {
            Err(OpenError::WrongRootKey) => {}
            result => return result,
        }
        // After a restore, only the shares may lead to the root key of a later snapshot.
        let stored = reader.value(STORED_ROOT_KEY_PATH).await;
        let stored = stored.map_err(VaultError::from)?;
        let by_shares = stored.and_then(|stored| unseal_key.open_root_key(&stored).ok());
        match held.newer_root_key(reader).await?.or(by_shares) {
            Some(root_key) => Unsealed::open(reader, &root_key, unseal_key, &self.seals()).await,
            None => Err(OpenError::WrongRootKey),
        }
    }

    /// As [`Self::reopen`], but also opens unrelated storage under this node's auto seal.
    pub(in crate::vault) async fn reopen_or_unwrap(
        &self,
        held: &Unsealed,
        reader: &dyn Reader,
    ) -> Result<Unsealed, OpenError> {
        match self.reopen(held, reader).await {
            Err(OpenError::WrongRootKey) => {}
            result => return result,
        }
        let seals = self.seals();
        // On failure the node seals; auto-unseal then retries and reports the reason.
        let Ok(Some(unwrapped)) = seals.unwrap_root_key(reader).await else {
            return Err(OpenError::WrongRootKey);
        };
        Unsealed::open(reader, &unwrapped.root_key, held.unseal_key.clone(), &seals).await
    }

    /// Forgets the keys and all shares.
    pub(in crate::vault) fn close_barrier(&self) {
        self.unsealed.store(None);
        lock(&self.auto_seal).may_migrate = false;
        self.loaded_snapshot.clear();
        *lock(&self.consents) = Consents::default();
        *lock(&self.seal_state) = SealState::default();
    }

    /// Whether this node may answer for the cluster.
    pub(in crate::vault) fn is_active(&self) -> bool {
        self.unsealed.load().is_some() && self.backend.leadership().borrow().is_leader
    }
}

fn replaced_meanwhile() -> VaultError {
    // Nothing was done yet: whoever asks again gets the new picture.
    VaultError::Physical(PhysicalError::Unavailable {
        reason: "storage was replaced during this request".to_owned(),
    })
}

async fn plaintext(
    reader: &dyn Reader,
    barrier: &Barrier,
    path: &str,
) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
    match reader.value(path).await? {
        Some(stored) => {
            let plaintext = barrier.decrypt(path, &stored);
            plaintext.map(Some).map_err(decryption_failed)
        }
        None => Ok(None),
    }
}

fn same(left: Option<&StoredValue>, right: Option<&StoredValue>) -> bool {
    match (left, right) {
        (Some(left), Some(right)) => left.is_same(right) || left == right,
        (None, None) => true,
        _ => false,
    }
}
