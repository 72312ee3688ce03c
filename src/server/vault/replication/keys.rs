//! A secondary takes its primary's keyring and key shares, and stores them under its own seal.

use serde::{Deserialize, Serialize};

use super::Replication;
use super::scope::local_entries;
use super::state::{Blob, to_json};
use super::wire::Round;
use crate::barrier::{Barrier, KEYRING_PATH, Keyring, ROOT_KEY_PATH, RootKey, UPGRADES, UnsealKey};
use crate::logical::bad;
use crate::vault::Result;
use crate::vault::auto_seal::emergency;
use crate::vault::auto_seal::{Shares, put_seal_under};
use crate::vault::seal::handover::handover;
use crate::vault::storage::dr::Role;
use crate::vault::storage::outside::{LAPSED_EMERGENCY_UNSEAL, MARK};
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{
    Batch, SEAL_CONFIG, SUCCESSION, Session, decryption_failed, malformed,
};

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
    #[serde(default)]
    emergency_unseal: bool,
    /// The primary has no setting for emergency unseal, so the secondary keeps its own.
    #[serde(default)]
    is_shamir: bool,
}

impl Keys {
    /// Changes with a rotation, a rekey or the keyring's settings, but not when a fence rewrites the keyring.
    pub(super) async fn id(session: &Session) -> Result<Blob> {
        let (held, config) = (&session.unsealed, share_counts(session).await?);
        Ok(id_of(
            held.barrier.keyring(),
            [config.secret_shares, config.secret_threshold],
            held.unseal_key.as_bytes(),
            emergency::is_enabled(&*session.reader, held).await?,
        ))
    }

    /// Whether these keys add only emergency unseal to the `installed` ones, whose root key a
    /// seal migration has since replaced in `session`.
    pub(super) fn only_enable_after_migration(
        &self,
        session: &Session,
        installed: &Blob,
    ) -> Result<bool> {
        let (barrier, counts) = (self.barrier()?, [self.shares, self.threshold]);
        let keyring = barrier.keyring();
        Ok(self.emergency_unseal
            && keyring.root_key() != session.unsealed.barrier.keyring().root_key()
            && id_of(keyring, counts, &self.share_key.0, false) == *installed)
    }

    pub(super) async fn export(session: &Session) -> Result<Self> {
        let (held, config) = (&session.unsealed, share_counts(session).await?);
        Ok(Self {
            root_key: Blob::of(held.barrier.keyring().root_key().as_bytes()),
            keyring: Blob::of(&held.keyring_stored),
            share_key: Blob::of(held.unseal_key.as_bytes()),
            shares: config.secret_shares,
            threshold: config.secret_threshold,
            is_shamir: !config.is_auto(),
            emergency_unseal: emergency::is_enabled(&*session.reader, held).await?,
        })
    }

    pub(super) fn barrier(&self) -> Result<Barrier> {
        RootKey::from_slice(&self.root_key.0)
            .and_then(|key| Barrier::open(&key, &self.keyring.0))
            .map_err(decryption_failed)
    }

    /// Rewrites every cluster-local entry for `barrier`, which holds these keys.
    pub(super) async fn install<'a>(
        &self,
        replication: &Replication,
        session: &Session,
        barrier: &'a Barrier,
    ) -> Result<Batch<'a>> {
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
        let (held, keyring) = (&session.unsealed, barrier.keyring());
        let (old, new) = (held.barrier.keyring().root_key(), keyring.root_key());
        let share_key = UnsealKey::from_slice(&self.share_key.0).map_err(decryption_failed)?;
        let own = share_counts(session).await?;
        // Disabling emergency unseal revokes, and the old root key must not lead to the new one.
        let may_be_exposed = own.is_auto() && keyring.has_revoked_since(held.barrier.keyring());
        if old != new && !may_be_exposed {
            let (path, key) = handover(old)?;
            batch.put_plain(&path, key.seal_root_key(new));
        }
        let is_first_copy = held.dr_role == Role::Bootstrapping;
        let had_emergency_unseal = emergency::is_enabled(&*session.reader, held).await?;
        let emergency_unseal =
            self.emergency_unseal || (had_emergency_unseal && self.is_shamir && !is_first_copy);
        if had_emergency_unseal && !emergency_unseal && (is_first_copy || !may_be_exposed) {
            batch.put_plain(LAPSED_EMERGENCY_UNSEAL, MARK.to_vec());
        } else if emergency_unseal {
            batch.delete(LAPSED_EMERGENCY_UNSEAL);
        }
        let is_wrapped = own.is_auto()
            && old == new
            && held.unseal_key.matches(share_key.as_bytes())
            && (own.secret_shares, own.secret_threshold) == (self.shares, self.threshold);
        // The primary may have enabled it because the key service is lost here too.
        if is_wrapped && emergency_unseal {
            batch.put_plain(KEYRING_PATH, keyring.seal());
            batch.put(ROOT_KEY_PATH, &keyring.root_key_entry());
            emergency::put(&mut batch, new, &share_key);
            return Ok(batch);
        }
        let config = SealConfig::shamir(self.shares, self.threshold);
        let seal = replication.seal.seal_in_use(session).await?;
        // An activated secondary of an earlier version may have none, and must keep following.
        if (seal.is_none() || is_first_copy) && !config.is_sound() {
            return bad(NO_SHARES);
        }
        let shares = Shares {
            key: &share_key,
            config: &config,
            emergency_unseal,
        };
        put_seal_under(seal.as_ref(), &mut batch, barrier.keyring(), shares).await?;
        Ok(batch)
    }
}

fn id_of(keyring: &Keyring, counts: [u8; 2], share_key: &[u8], emergency_unseal: bool) -> Blob {
    let mut hash = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    hash.update(keyring.root_key().as_bytes());
    hash.update(keyring.active_install_time().as_bytes());
    hash.update(&keyring.active_term().to_be_bytes());
    hash.update(&to_json(&(&keyring.rotation, keyring.batch_tokens)));
    hash.update(&counts);
    hash.update(share_key);
    // Only when enabled, so that the id stays that of earlier versions.
    if emergency_unseal {
        hash.update(b"emergency unseal");
    }
    Blob::of(hash.finish().as_ref())
}

/// Whether this secondary holds the primary's keys without its emergency unseal, for example
/// because it received them under a Shamir seal.
pub(super) async fn lacks_emergency_unseal(session: &Session, round: &Round) -> Result<bool> {
    Ok(round.emergency_unseal
        && round.keys.is_none()
        && share_counts(session).await?.is_auto()
        && !emergency::is_enabled(&*session.reader, &session.unsealed).await?)
}

/// Enables emergency unseal for the secondary's root key, which may differ from the primary's.
pub(super) fn enable_emergency_unseal(session: &Session) -> Batch<'_> {
    let held = &session.unsealed;
    let (mut batch, keyring) = (Batch::new(&held.barrier), held.barrier.keyring());
    emergency::put(&mut batch, keyring.root_key(), &held.unseal_key);
    batch.delete(LAPSED_EMERGENCY_UNSEAL);
    batch
}

pub(super) async fn has_shares(session: &Session) -> Result<bool> {
    Ok(0 < share_counts(session).await?.secret_threshold)
}

/// Zero under an auto seal without recovery shares.
async fn share_counts(session: &Session) -> Result<SealConfig> {
    SealConfig::read(session.reader.as_ref())
        .await?
        .ok_or_else(|| malformed(SEAL_CONFIG))
}
