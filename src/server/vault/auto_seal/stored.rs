//! The storage entries of an auto seal. All but [`RECOVERY_KEY_COPY`] are OpenBao's.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use zeroize::Zeroizing;

use super::emergency::{self, EMERGENCY_KEY};
use super::{Seals, Wrapper};
use crate::barrier::unseal_key::{decode_root_key, encode_root_key};
use crate::barrier::{
    Barrier, KEYRING_PATH, Keyring, ROOT_KEY_PATH, RootKey, STORED_ROOT_KEY_PATH, UNSEAL_KEY_PATH,
    UnsealKey,
};
use crate::physical::Reader;
use crate::vault::storage::seal_config::{RECOVERY_CONFIG, SealConfig};
use crate::vault::storage::{Batch, SEAL_CONFIG, decryption_failed};
use crate::vault::{Result, VaultError};

/// The recovery key, encrypted by the seal.
pub(crate) const RECOVERY_KEY: &str = "core/recovery-key";
/// Inside the barrier: the SHA-256 of [`RECOVERY_KEY`], then the key. Standbys read it
/// without the key service. The digest invalidates it if OpenBao replaces the key.
pub(crate) const RECOVERY_KEY_COPY: &str = "core/recovery-key-copy";

/// A stored root key, and the configured seal that decrypted it.
pub(crate) struct Unwrapped {
    pub(crate) root_key: RootKey,
    pub(crate) seal: Wrapper,
    pub(crate) is_disabled: bool,
}

impl Seals {
    /// Decrypts the root key in `reader`; `None` if that storage has no auto seal.
    pub(crate) async fn unwrap_root_key(&self, reader: &dyn Reader) -> Result<Option<Unwrapped>> {
        let Some(config) = SealConfig::read(reader).await?.filter(SealConfig::is_auto) else {
            return Ok(None);
        };
        let blob = reader.value(STORED_ROOT_KEY_PATH).await?;
        let mut reasons = Vec::new();
        for (seal, is_disabled) in [(&self.current, false), (&self.disabled, true)] {
            let Some(seal) = seal.clone().filter(|seal| seal.kind == config.kind) else {
                continue;
            };
            match seal
                .open_root_key(blob.as_deref().unwrap_or_default())
                .await
            {
                Ok(json) => {
                    let root_key = decode_root_key(&json).map_err(decryption_failed)?;
                    return Ok(Some(Unwrapped {
                        root_key,
                        seal,
                        is_disabled,
                    }));
                }
                Err(error) => reasons.push(error.to_string()),
            }
        }
        if reasons.is_empty() {
            reasons.push(format!(
                "storage uses a {:?} seal that this node is not configured with: add its seal \
                 stanza and restart this node",
                config.kind
            ));
        }
        Err(VaultError::Internal(reasons.join("; ")))
    }

    /// Decrypts the recovery key in `reader`; `None` if that storage has no auto seal.
    pub(crate) async fn unwrap_recovery_key(
        &self,
        reader: &dyn Reader,
    ) -> Result<Option<UnsealKey>> {
        match self.unwrap_root_key(reader).await? {
            Some(unwrapped) => unwrapped.recovery_key(reader).await.map(Some),
            None => Ok(None),
        }
    }

    /// As [`Self::unwrap_recovery_key`], but prefers the copy inside the barrier.
    pub(crate) async fn recovery_key(
        &self,
        reader: &dyn Reader,
        barrier: &Barrier,
    ) -> Result<Option<UnsealKey>> {
        match copied_recovery_key(reader, barrier).await? {
            Some(key) => Ok(Some(key)),
            None => self.unwrap_recovery_key(reader).await,
        }
    }
}

impl Unwrapped {
    pub(crate) async fn recovery_key(&self, reader: &dyn Reader) -> Result<UnsealKey> {
        let key = match reader.value(RECOVERY_KEY).await? {
            Some(blob) => UnsealKey::from_slice(&self.seal.open(&blob).await?),
            // OpenBao stores none with zero recovery shares. Every node derives the same one.
            None => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, self.root_key.as_bytes());
                UnsealKey::from_slice(hmac::sign(&key, RECOVERY_KEY.as_bytes()).as_ref())
            }
        };
        key.map_err(decryption_failed)
    }
}

pub(crate) async fn copied_recovery_key(
    reader: &dyn Reader,
    barrier: &Barrier,
) -> Result<Option<UnsealKey>> {
    let blob = reader.value(RECOVERY_KEY).await?;
    let copy = reader.value(RECOVERY_KEY_COPY).await?;
    Ok(blob.zip(copy).and_then(|(blob, copy)| {
        let copy = barrier.decrypt(RECOVERY_KEY_COPY, &copy).ok()?;
        UnsealKey::from_slice(copy.strip_prefix(digest(&SHA256, &blob).as_ref())?).ok()
    }))
}

/// The key shares of a seal.
#[derive(Clone, Copy)]
pub(crate) struct Shares<'a> {
    /// What they combine to.
    pub(crate) key: &'a UnsealKey,
    /// Only its share counts are used.
    pub(crate) config: &'a SealConfig,
    /// Under an auto seal, they open storage without the key service.
    pub(crate) emergency_unseal: bool,
}

/// Writes every entry that opens `keyring` under `seal` (`None`: Shamir), and deletes those
/// of the other kind of seal.
pub(crate) async fn put_seal_under(
    seal: Option<&Wrapper>,
    batch: &mut Batch<'_>,
    keyring: &Keyring,
    shares: Shares<'_>,
) -> Result<()> {
    let key = shares.key;
    match shares.emergency_unseal && seal.is_some() {
        true => emergency::put(batch, keyring.root_key(), key),
        false => batch.delete(EMERGENCY_KEY),
    }
    let shares = SealConfig::shamir(shares.config.secret_shares, shares.config.secret_threshold);
    let Some(seal) = seal else {
        put_seal(batch, keyring, key, &shares);
        for path in [RECOVERY_CONFIG, RECOVERY_KEY, RECOVERY_KEY_COPY] {
            batch.delete(path);
        }
        return Ok(());
    };
    let mut config = SealConfig::shamir(1, 1);
    seal.kind.clone_into(&mut config.kind);
    for (path, config) in [(SEAL_CONFIG, config), (RECOVERY_CONFIG, shares)] {
        batch.put_plain(
            path,
            serde_json::to_vec(&config).expect("plain fields always encode"),
        );
    }
    batch.put_plain(KEYRING_PATH, keyring.seal());
    batch.put(ROOT_KEY_PATH, &keyring.root_key_entry());
    batch.delete(UNSEAL_KEY_PATH);
    put_wrapped_keys(seal, batch, keyring.root_key(), key).await
}

pub(crate) async fn put_wrapped_keys(
    seal: &Wrapper,
    batch: &mut Batch<'_>,
    root_key: &RootKey,
    recovery_key: &UnsealKey,
) -> Result<()> {
    let blob = seal.seal(encode_root_key(root_key).as_bytes()).await?;
    batch.put_plain(STORED_ROOT_KEY_PATH, blob);
    let blob = seal.seal(recovery_key.as_bytes()).await?;
    let copy = [digest(&SHA256, &blob).as_ref(), recovery_key.as_bytes()].concat();
    batch.put(RECOVERY_KEY_COPY, &Zeroizing::new(copy));
    batch.put_plain(RECOVERY_KEY, blob);
    Ok(())
}

/// The keys of a cluster, each under the one that opens it.
fn put_seal(batch: &mut Batch<'_>, keyring: &Keyring, unseal_key: &UnsealKey, config: &SealConfig) {
    let json = serde_json::to_vec(config).expect("plain fields always encode");
    batch.put_plain(SEAL_CONFIG, json);
    batch.put_plain(
        STORED_ROOT_KEY_PATH,
        unseal_key.seal_root_key(keyring.root_key()),
    );
    batch.put_plain(KEYRING_PATH, keyring.seal());
    batch.put(ROOT_KEY_PATH, &keyring.root_key_entry());
    batch.put(UNSEAL_KEY_PATH, unseal_key.as_bytes());
}
