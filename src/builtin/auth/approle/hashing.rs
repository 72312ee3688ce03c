//! Turns credentials into storage keys.

use aws_lc_rs::{digest, hmac};
use zeroize::Zeroizing;

use crate::logical::{Storage, VaultError};

/// The longest role ID or secret ID.
pub(super) const ID_BYTES_MAX: usize = 4096;
const SALT: &str = "salt";

/// The mount's salt.
pub(super) struct Salt(Zeroizing<Vec<u8>>);

impl Salt {
    /// Empty until the first role is written, when there is nothing to find.
    pub(super) async fn read(storage: &dyn Storage) -> Result<Self, VaultError> {
        Ok(Self(storage.get(SALT).await?.unwrap_or_default()))
    }

    pub(super) async fn read_or_create(storage: &dyn Storage) -> Result<Self, VaultError> {
        Ok(Self(storage.get_for_update(SALT).await?.unwrap_or_else(
            || {
                let salt = Zeroizing::new(uuid().into_bytes());
                storage.put(SALT, &salt);
                salt
            },
        )))
    }

    pub(super) fn key(&self, folder: &str, id: &str) -> String {
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(&self.0);
        hash.update(id.as_bytes());
        format!("{folder}{}", hex::encode(hash.finish()))
    }
}

pub(super) fn hmac(key: &str, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
    hex::encode(hmac::sign(&key, text.as_bytes()))
}

pub(super) fn uuid() -> String {
    uuid::Uuid::new_v4().to_string()
}
