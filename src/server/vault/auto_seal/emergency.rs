//! The entry for emergency unseal: the root key, encrypted under the recovery key.
//!
//! The entry is also the setting. It counts only if it holds the root key in use, so an attacker
//! with write access to storage cannot turn the feature on.

use aws_lc_rs::hmac;

use crate::barrier::{RootKey, UnsealKey};
use crate::physical::Reader;
use crate::vault::Result;
use crate::vault::storage::{Batch, Unsealed};

/// Below `core/hsm/`, which DR does not replicate: a secondary writes its own.
pub(crate) const EMERGENCY_KEY: &str = "core/hsm/emergency-unseal-key";

/// The recovery key also answers join challenges, so it does not encrypt the root key itself.
pub(crate) fn derived_key(recovery_key: &UnsealKey) -> UnsealKey {
    let key = hmac::Key::new(hmac::HMAC_SHA256, recovery_key.as_bytes());
    let derived = hmac::sign(&key, EMERGENCY_KEY.as_bytes());
    UnsealKey::from_slice(derived.as_ref()).expect("an HMAC-SHA256 has 32 bytes")
}

pub(crate) fn put(batch: &mut Batch<'_>, root_key: &RootKey, recovery_key: &UnsealKey) {
    let stored = derived_key(recovery_key).seal_root_key(root_key);
    batch.put_plain(EMERGENCY_KEY, stored);
}

/// `None` if there is no entry, or `recovery_key` does not open it.
pub(crate) async fn root_key(
    reader: &dyn Reader,
    recovery_key: &UnsealKey,
) -> Result<Option<RootKey>> {
    let stored = reader.value(EMERGENCY_KEY).await?;
    Ok(stored.and_then(|stored| derived_key(recovery_key).open_root_key(&stored).ok()))
}

/// Whether the recovery key opens the storage in `reader`, whose keys are `keys`.
pub(crate) async fn is_enabled(reader: &dyn Reader, keys: &Unsealed) -> Result<bool> {
    let root_key = root_key(reader, &keys.unseal_key).await?;
    Ok(root_key.as_ref() == Some(keys.barrier.keyring().root_key()))
}
