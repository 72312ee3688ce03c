//! The keys of an unsealed node, and the caches of what they decrypt.

use std::any::Any;
use std::sync::OnceLock;
use std::time::Instant;

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::dr::Role;
use super::key_usage::KeyUsage;
use super::{CLUSTER_INFO, Validated, decryption_failed, malformed};
use crate::barrier::{Barrier, KEYRING_PATH, ROOT_KEY_PATH, UnsealKey};
use crate::physical::Reader;
use crate::types::StoredValue;
use crate::vault::Result;

/// The keys of one stored keyring. Another keyring makes another `Unsealed`.
pub(crate) struct Unsealed {
    /// Under an auto seal, the recovery key.
    pub(crate) unseal_key: UnsealKey,
    pub(crate) barrier: Barrier,
    pub(crate) key_usage: KeyUsage,
    pub(crate) cluster: ClusterInfo,
    /// Every change of role rewrites the stored keyring, so it is constant here.
    pub(crate) dr_role: Role,
    /// The keyring as it was read, for preconditions.
    pub(crate) keyring_stored: StoredValue,
    /// An entry that changes whenever the keyring does. See [`keyring_fence`].
    pub(crate) fence: (&'static str, StoredValue),
    /// When this node opened the keyring.
    pub(crate) since: Instant,
    pub(super) caches: ArcSwap<Caches>,
    validated: Validated,
}

/// One value per type. The types belong to the layers above, which validate their contents.
#[derive(Default)]
pub(super) struct Caches {
    slots: [OnceLock<Box<dyn Any + Send + Sync>>; 12],
}

impl Caches {
    pub(super) fn get<T: Any + Default + Send + Sync>(&self) -> &T {
        let mut slots = self.slots.iter();
        let found = slots.find_map(|slot| slot.get_or_init(|| Box::<T>::default()).downcast_ref());
        found.expect("there are more slots than cache types")
    }
}

/// What clients see as the cluster's name and id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClusterInfo {
    pub(crate) name: String,
    pub(crate) id: String,
}

impl ClusterInfo {
    pub(crate) async fn read(reader: &dyn Reader, barrier: &Barrier) -> Result<Self> {
        match plaintext(reader, barrier, CLUSTER_INFO).await? {
            Some(json) => serde_json::from_slice(&json).map_err(|_| malformed(CLUSTER_INFO)),
            None => Ok(Self::default()),
        }
    }
}

impl Unsealed {
    /// `barrier` was opened from `keyring_stored`, which `reader` holds.
    pub(crate) async fn new(
        reader: &dyn Reader,
        barrier: Barrier,
        keyring_stored: StoredValue,
        unseal_key: UnsealKey,
    ) -> Result<Self> {
        Ok(Self {
            cluster: ClusterInfo::read(reader, &barrier).await?,
            dr_role: Role::read(reader, &barrier).await?,
            fence: keyring_fence(reader, &barrier, &keyring_stored).await?,
            key_usage: KeyUsage::read(reader, &barrier).await?,
            unseal_key,
            barrier,
            keyring_stored,
            since: Instant::now(),
            caches: ArcSwap::default(),
            validated: Validated::default(),
        })
    }

    // Values are shared, not copied: almost always the pointers are equal.
    pub(crate) async fn fits(&self, reader: &dyn Reader) -> Result<bool> {
        if self.validated.covers(reader) {
            return Ok(true);
        }
        let keyring = reader.value(KEYRING_PATH).await?;
        let fence = reader.value(self.fence.0).await?;
        let fits = same(keyring.as_ref(), Some(&self.keyring_stored))
            && same(fence.as_ref(), Some(&self.fence.1));
        Ok(self.validated.record(reader, fits))
    }
}

/// The precondition of every write. The keyring grows with each rotation, so writes expect
/// the small root key entry instead, which is rewritten with it. Vault writes the two
/// separately, so the entry serves only if the active key encrypts it.
async fn keyring_fence(
    reader: &dyn Reader,
    barrier: &Barrier,
    keyring: &StoredValue,
) -> Result<(&'static str, StoredValue)> {
    let active_term = barrier.keyring().active_term().to_be_bytes();
    Ok(match reader.value(ROOT_KEY_PATH).await? {
        Some(stored) if stored.starts_with(&active_term) => (ROOT_KEY_PATH, stored),
        _ => (KEYRING_PATH, keyring.clone()),
    })
}

pub(crate) async fn plaintext(
    reader: &dyn Reader,
    barrier: &Barrier,
    path: &str,
) -> Result<Option<Zeroizing<Vec<u8>>>> {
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
