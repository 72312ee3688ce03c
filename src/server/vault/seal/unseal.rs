//! `sys/unseal`: combines key shares and opens the barrier.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use zeroize::Zeroizing;

use super::absence::Opens;
use super::auto_unseal::{check_migrate_option, maintain_seal, unwrap_or_advise};
use super::bootstrap::open_without_keyring;
use super::consent::WRONG_RECOVERY_KEY;
use super::farewell::stop_if_due;
use super::join::finish_join;
use super::migration::refuse_own_migration;
use super::opening::{OpenError, open_keyring};
use super::phase::{Input, Phase};
use super::successor::open_successor;
use super::{Seal, absence, pending_rekey};
use crate::barrier::{
    BarrierError, KEY_BYTES, KEYRING_PATH, RootKey, STORED_ROOT_KEY_PATH, UnsealKey,
};
use crate::logical::bad;
use crate::membership::PeerKeys;
use crate::physical::Reader;
use crate::seal::{Progress, Provided};
use crate::vault::auto_seal::emergency::{self, EMERGENCY_KEY};
use crate::vault::storage::Unsealed;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::{Result, SealStatus, UnsealRequest, VaultError, internal, lock, uuid};

/// The shortest share accepted: an AES-128 key.
const SHARE_BYTES_MIN: usize = 16;
/// The longest share: a key and its x coordinate.
const SHARE_BYTES_MAX: usize = KEY_BYTES + 1;

const NO_EMERGENCY_UNSEAL: &str = "emergency unseal is not enabled in this node's storage: it \
     must be enabled at sys/config/emergency-unseal while the cluster is unsealed. If this node \
     was down then, open the others and move them to a new seal, and it will follow";
const NEEDLESS_EMERGENCY_UNSEAL: &str = "this node's storage has a Shamir seal, so unseal it \
     without -emergency and -migrate. If you were migrating to that seal, the migration is \
     complete, and your recovery keys are now the unseal keys";
const OUTDATED_EMERGENCY_UNSEAL: &str = "the recovery keys no longer open this storage, because \
     OpenBao or an older version replaced its root key: unseal it with its seal";

impl Seal {
    /// With `emergency`, the shares are recovery keys that stand in for the key service.
    pub(crate) async fn unseal(
        &self,
        request: UnsealRequest,
        emergency: bool,
    ) -> Result<SealStatus> {
        if request.reset {
            return reset_unseal(self).await;
        }
        let key = request.key.unwrap_or_default();
        if key.is_empty() {
            return bad("'key' must be specified in request body as JSON, or 'reset' set to true");
        }
        let share = decode_share(&key)?;
        absence::refresh_for_unseal(self).await;
        if !lock(&self.state).phase.has_shares() {
            self.joiner.renew_challenge(&self.seals()).await;
        }
        if !emergency {
            check_migrate_option(self, request.migrate).await?;
        }
        if !self.initialized().await {
            return Err(VaultError::NotInitialized);
        }
        if self.storage.is_sealed() {
            check_length(&share)?;
            // A node that missed a change of keys opens the cluster's storage instead of its own.
            let is_outdated = lock(&self.state).absence.seal().is_some();
            let stored = self.backend.local().value(EMERGENCY_KEY).await?;
            if emergency && stored.is_none() && !is_outdated {
                return match SealConfig::read(&*self.backend.local()).await? {
                    Some(config) if !config.is_auto() => bad(NEEDLESS_EMERGENCY_UNSEAL),
                    _ => bad(NO_EMERGENCY_UNSEAL),
                };
            }
        }
        let taken = take_share(self, share, request.migrate, emergency).await;
        if matches!(taken, Err(VaultError::BadRequest(_))) {
            absence::note_wrong_shares(self);
        }
        if taken? {
            self.storage.wait_until_serving().await;
            if request.migrate {
                maintain_seal(self).await;
            }
        }
        Ok(self.seal_status().await)
    }

    /// Opens this node's storage and starts Raft. The caller holds the transition lock.
    pub(crate) async fn open(&self, unseal_key: UnsealKey) -> Result<()> {
        refuse_own_migration(self.backend.as_ref()).await?;
        let (unsealed, peer_keys) = open_local(self, unseal_key).await?;
        stop_if_due(self).await;
        let has_raft = self.backend.membership().is_some();
        if has_raft && peer_keys.keyring.is_empty() && self.backend.is_member() {
            return open_without_keyring(self, unsealed).await;
        }
        let installed = peer_keys.keyring.clone();
        let started = self.backend.start(peer_keys).await;
        let peers_file_error = || self.backend.membership()?.peers_file_error();
        started.map_err(|error| match peers_file_error() {
            Some(text) => VaultError::BadRequest(text),
            None => error.into(),
        })?;
        self.opened(unsealed);
        self.members.note_installed(&installed);
        Ok(())
    }
}

// Returns whether this share completed the unseal.
async fn take_share(
    seal: &Seal,
    share: Zeroizing<Vec<u8>>,
    migrate: bool,
    emergency: bool,
) -> Result<bool> {
    let guard = seal.transition.lock().await;
    if !seal.storage.is_sealed() || seal.is_awaiting_storage() {
        return Ok(false);
    }
    let joins = seal.joiner.has_challenge();
    // In HA-only mode a removed node must be unsealed before it can rejoin.
    let holds_entries = seal.backend.log().is_some();
    if seal.storage.is_removed() && !joins && holds_entries {
        let text = "node was removed from a HA cluster: let it join again";
        return internal(text);
    }
    seal.apply(Input::Emergency(emergency));
    let Some(combined) = provide(seal, share).await? else {
        return Ok(false);
    };
    let unseal_key = unseal_key(&combined)?;
    let is_outdated = lock(&seal.state).absence.seal().is_some();
    if is_outdated && let Opens::Current(index) = absence::opens(seal, &unseal_key).await {
        seal.apply(Input::KeyAccepted { migrate });
        absence::catch_up(seal, guard, unseal_key, index).await?;
        return Ok(true);
    }
    let successor = lock(&seal.state).phase.successor().cloned();
    if let Some(successor) = successor {
        open_successor(seal, guard, unseal_key, &successor).await?;
        return Ok(true);
    }
    let stored = seal.backend.local().value(KEYRING_PATH).await?;
    if joins && (stored.is_none() || seal.storage.is_removed()) {
        drop(guard);
        finish_join(seal, unseal_key).await?;
    } else {
        let local = seal.backend.local();
        let is_wrong = match emergency {
            true => emergency_root_key(seal, &*local, &unseal_key)
                .await?
                .is_none(),
            false => match unwrap_or_advise(seal, &*local).await? {
                Some(it) => !it.recovery_key(&*local).await?.matches(&combined),
                None => false,
            },
        };
        if is_wrong {
            return bad(format!("invalid key: {WRONG_RECOVERY_KEY}"));
        }
        drop(local);
        seal.apply(Input::KeyAccepted { migrate });
        let former = pending_rekey::former_key(seal, &unseal_key).await;
        seal.open(former.unwrap_or(unseal_key)).await?;
    }
    Ok(true)
}

async fn provide(seal: &Seal, share: Zeroizing<Vec<u8>>) -> Result<Option<Zeroizing<Vec<u8>>>> {
    let Some(config) = seal.seal_config().await else {
        // Report a failed read as such.
        SealConfig::read(seal.backend.local().as_ref()).await?;
        let text = "no usable seal configuration in storage";
        return Err(VaultError::Internal(text.to_owned()));
    };
    // A member takes its own shares or newer ones, whose thresholds may differ.
    let current = lock(&seal.state).absence.seal().cloned();
    let mut configs = Vec::from_iter(current.into_iter().chain([config]));
    configs.extend(pending_rekey::configs(seal).await);
    configs.sort_by_key(|config| config.secret_threshold);
    let higher = configs.pop().expect("the node's own configuration");
    let threshold = usize::from(higher.require_shares()?.secret_threshold);
    let is_lower = |count| {
        configs
            .iter()
            .any(|it| usize::from(it.secret_threshold) == count)
    };
    let early = {
        let mut state = lock(&seal.state);
        let Phase::Sealed(sealed) = &mut state.phase else {
            return Ok(None);
        };
        let progress = sealed
            .progress
            .get_or_insert_with(|| Progress::new(threshold));
        progress.set_threshold(threshold);
        match progress.provide(share, uuid) {
            Ok(Provided::Pending) if is_lower(progress.count()) => progress.combined(),
            Ok(Provided::Pending) => None,
            Ok(Provided::Complete(combined)) => return Ok(Some(combined)),
            Err(error) => {
                return bad(format!(
                    "invalid key: failed to compute combined key: {error}"
                ));
            }
        }
    };
    let Some(key) = early.as_ref().and_then(|it| UnsealKey::from_slice(it).ok()) else {
        return Ok(None);
    };
    if matches!(absence::opens(seal, &key).await, Opens::Neither)
        && pending_rekey::former_key(seal, &key).await.is_none()
    {
        return Ok(None);
    }
    seal.apply(Input::SharesDiscarded);
    Ok(early)
}

/// As [`Seal::open`], for a joiner that already runs Raft.
pub(super) async fn open_joined(seal: &Seal, unseal_key: UnsealKey) -> Result<()> {
    let (unsealed, peer_keys) = open_local(seal, unseal_key).await?;
    let installed = peer_keys.keyring.clone();
    seal.backend.set_tls_keyring(peer_keys)?;
    seal.opened(unsealed);
    seal.members.note_installed(&installed);
    Ok(())
}

pub(crate) async fn open_local(seal: &Seal, unseal_key: UnsealKey) -> Result<(Unsealed, PeerKeys)> {
    let local = seal.backend.local();
    let stored = local.value(STORED_ROOT_KEY_PATH).await?;
    let stored = stored.ok_or_else(|| {
        VaultError::Internal("unable to retrieve stored keys: no stored keys found".to_owned())
    })?;
    let seals = seal.seals();
    let by_emergency = emergency_root_key(seal, &*local, &unseal_key).await?;
    let is_emergency = by_emergency.is_some();
    let root_key = match by_emergency {
        Some(root_key) => Ok(root_key),
        None => match seals.unwrap_root_key(local.as_ref()).await? {
            Some(unwrapped) => Ok(unwrapped.root_key),
            None => unseal_key.open_root_key(&stored),
        },
    };
    let root_key = match root_key {
        Err(BarrierError::Authentication) => return wrong_shares(),
        root_key => root_key.map_err(|error| {
            VaultError::Internal(format!("unable to retrieve stored keys: {error}"))
        })?,
    };
    match open_keyring(local.as_ref(), &root_key, unseal_key, &seals).await {
        Ok(unsealed) => {
            let peer_keys = seal
                .members
                .keys_for_peers(local.as_ref(), &unsealed)
                .await?;
            seal.apply(Input::Emergency(is_emergency));
            Ok((unsealed, peer_keys))
        }
        Err(OpenError::WrongRootKey) if is_emergency => bad(OUTDATED_EMERGENCY_UNSEAL),
        Err(OpenError::WrongRootKey) => bad("Unseal failed, invalid key"),
        Err(OpenError::Other(error)) => Err(error),
    }
}

/// The root key that `recovery_key` opens, if the operator asked for an emergency unseal.
pub(super) async fn emergency_root_key(
    seal: &Seal,
    reader: &dyn Reader,
    recovery_key: &UnsealKey,
) -> Result<Option<RootKey>> {
    if !seal.storage.is_sealed() || !lock(&seal.state).phase.intent().is_emergency {
        return Ok(None);
    }
    emergency::root_key(reader, recovery_key).await
}

async fn reset_unseal(seal: &Seal) -> Result<SealStatus> {
    if !seal.storage.is_sealed() {
        return bad("vault is unsealed");
    }
    seal.apply(Input::SharesDiscarded);
    Ok(seal.seal_status().await)
}

/// Tries hex first, like Vault and OpenBao; scripts rely on that order.
pub(crate) fn decode_share(text: &str) -> Result<Zeroizing<Vec<u8>>> {
    // Base64 of zeros is also valid hex, so hex counts only if it has a share's length.
    let is_share = |share: &Vec<u8>| (SHARE_BYTES_MIN..=SHARE_BYTES_MAX).contains(&share.len());
    let decoded = hex::decode(text)
        .ok()
        .filter(is_share)
        .or_else(|| BASE64.decode(text).ok())
        .map(Zeroizing::new);
    decoded.ok_or_else(|| {
        VaultError::BadRequest("'key' must be a valid hex or base64 string".to_owned())
    })
}

pub(crate) fn check_length(share: &[u8]) -> Result<()> {
    if share.len() < SHARE_BYTES_MIN {
        return bad(format!(
            "invalid key: key is shorter than minimum {SHARE_BYTES_MIN} bytes"
        ));
    }
    if SHARE_BYTES_MAX < share.len() {
        return bad(format!(
            "invalid key: key is longer than maximum {SHARE_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

fn unseal_key(combined: &[u8]) -> Result<UnsealKey> {
    match UnsealKey::from_slice(combined) {
        Ok(key) => Ok(key),
        // Valid AES key sizes, which Vault and OpenBao report as a wrong key.
        Err(BarrierError::KeySize { bytes: 16 | 24 }) => wrong_shares(),
        Err(error) => bad(format!("invalid key: failed to setup unseal key: {error}")),
    }
}

fn wrong_shares<T>() -> Result<T> {
    bad(
        "unable to retrieve stored keys: invalid key: failed to decrypt keys from storage: \
         cipher: message authentication failed",
    )
}
