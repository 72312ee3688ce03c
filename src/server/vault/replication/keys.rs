//! A secondary takes its primary's keyring and key shares, and stores them under its own seal.

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::scope::local_entries;
use super::state::{Blob, Role, to_json};
use crate::barrier::{Barrier, KEYRING_PATH, RootKey, UPGRADES, UnsealKey};
use crate::logical::bad;
use crate::physical::Reader;
use crate::vault::auto_seal::put_seal_under;
use crate::vault::lifecycle::seal_state::SealConfig;
use crate::vault::storage::{
    Batch, SEAL_CONFIG, SUCCESSION, Session, decryption_failed, malformed,
};
use crate::vault::{Vault, VaultError};

/// How many changes of the root key a standby can follow at once.
const HANDOVERS_MAX: usize = 64;

pub(super) const NO_SHARES: &str = "the primary has no recovery keys, which a DR secondary needs \
     to authorize its promotion: create them at sys/rotate/recovery/init on the primary";

#[derive(Serialize, Deserialize)]
pub(super) struct Keys {
    root_key: Blob,
    /// As stored, encrypted under the root key.
    keyring: Blob,
    /// What the unseal or recovery shares combine to.
    share_key: Blob,
    shares: u8,
    threshold: u8,
}

impl Keys {
    /// Changes with a rotation, a rekey or the keyring's settings, but not when a fence rewrites the keyring.
    pub(super) async fn id(session: &Session) -> Result<Blob, VaultError> {
        let keyring = session.unsealed.barrier.keyring();
        let mut hash = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
        hash.update(keyring.root_key().as_bytes());
        hash.update(keyring.active_install_time().as_bytes());
        hash.update(&keyring.active_term().to_be_bytes());
        hash.update(&to_json(&(&keyring.rotation, keyring.batch_tokens)));
        let config = share_counts(session).await?;
        hash.update(&[config.secret_shares, config.secret_threshold]);
        hash.update(session.unsealed.unseal_key.as_bytes());
        Ok(Blob::of(hash.finish().as_ref()))
    }

    pub(super) async fn export(session: &Session) -> Result<Self, VaultError> {
        let (held, config) = (&session.unsealed, share_counts(session).await?);
        Ok(Self {
            root_key: Blob::of(held.barrier.keyring().root_key().as_bytes()),
            keyring: Blob::of(&held.keyring_stored),
            share_key: Blob::of(held.unseal_key.as_bytes()),
            shares: config.secret_shares,
            threshold: config.secret_threshold,
        })
    }

    pub(super) fn barrier(&self) -> Result<Barrier, VaultError> {
        RootKey::from_slice(&self.root_key.0)
            .and_then(|key| Barrier::open(&key, &self.keyring.0))
            .map_err(decryption_failed)
    }

    /// Rewrites every cluster-local entry for `barrier`, which holds these keys.
    pub(super) async fn install<'a>(
        &self,
        vault: &Vault,
        session: &Session,
        barrier: &'a Barrier,
    ) -> Result<Batch<'a>, VaultError> {
        let mut batch = Batch::new(barrier);
        for pair in local_entries(session).await? {
            let (key, stored) = (pair.key(), pair.value());
            batch.expect(key, Some(stored));
            match session.decrypt(key, stored) {
                _ if key == SUCCESSION => batch.delete(key),
                Ok(plaintext) if !key.starts_with(UPGRADES) => batch.put(key, &plaintext),
                // Not encrypted under the keyring, or deliberately under an older key.
                _ => batch.put_plain(key, stored.to_vec()),
            }
        }
        let (old, new) = (
            session.unsealed.barrier.keyring().root_key(),
            barrier.keyring().root_key(),
        );
        if old != new {
            let (path, key) = handover(old)?;
            batch.put_plain(&path, key.seal_root_key(new));
        }
        let config = SealConfig::shamir(self.shares, self.threshold);
        let seal = vault.seal_in_use(session).await?;
        // An activated secondary of an earlier version may have none, and must keep following.
        let is_first_copy = session.unsealed.dr_role == Role::Bootstrapping;
        if (seal.is_none() || is_first_copy) && !config.is_sound() {
            return bad(NO_SHARES);
        }
        let share_key = UnsealKey::from_slice(&self.share_key.0).map_err(decryption_failed)?;
        put_seal_under(
            seal.as_ref(),
            &mut batch,
            barrier.keyring(),
            &share_key,
            &config,
        )
        .await?;
        Ok(batch)
    }
}

pub(super) async fn has_shares(session: &Session) -> Result<bool, VaultError> {
    Ok(0 < share_counts(session).await?.secret_threshold)
}

/// Zero under an auto seal without recovery shares.
async fn share_counts(session: &Session) -> Result<SealConfig, VaultError> {
    SealConfig::read(session.reader.as_ref())
        .await?
        .ok_or_else(|| malformed(SEAL_CONFIG))
}

/// Where the successor of `root_key` is stored, and the key that encrypts it. Like the other
/// entries below `core/upgrade/`, it is deleted after two minutes.
fn handover(root_key: &RootKey) -> Result<(String, UnsealKey), VaultError> {
    let derive =
        |purpose: &[u8]| Blob::sha256(&Zeroizing::new([purpose, root_key.as_bytes()].concat())).0;
    let path = format!(
        "{UPGRADES}dr-{}",
        hex::encode(&derive(b"dr handover name")[..8])
    );
    Ok((
        path,
        UnsealKey::from_slice(&derive(b"dr handover key")).map_err(decryption_failed)?,
    ))
}

/// The root key that replication has put in the place of `held`, if any.
pub(in crate::vault) async fn handed_over_root_key(
    held: &RootKey,
    reader: &dyn Reader,
) -> Result<Option<RootKey>, VaultError> {
    let mut root_key = held.clone();
    for _ in 0..HANDOVERS_MAX {
        let (path, key) = handover(&root_key)?;
        let Some(Ok(next)) = reader
            .value(&path)
            .await?
            .map(|stored| key.open_root_key(&stored))
        else {
            break;
        };
        let keyring = reader.value(KEYRING_PATH).await?;
        if keyring.is_some_and(|stored| Barrier::open(&next, &stored).is_ok()) {
            return Ok(Some(next));
        }
        root_key = next;
    }
    Ok(None)
}
