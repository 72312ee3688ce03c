//! Opens the stored keyring, and follows it through rotations and restores.

use std::sync::Arc;

use super::Seal;
use super::consent::Consents;
use super::farewell::stop_after_replacement;
use super::handover::handed_over_root_key;
use super::phase::Cause;
use crate::barrier::{
    Barrier, BarrierError, KEYRING_PATH, Keyring, ROOT_KEY_PATH, RootKey, STORED_ROOT_KEY_PATH,
    UNSEAL_KEY_PATH, UnsealKey, upgrade_path,
};
use crate::physical::{BoxFuture, PhysicalError, Reader};
use crate::vault::auto_seal::Seals;
use crate::vault::events::Event;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{
    ClusterInfo, Reopen, SEAL_CONFIG, Session, Unsealed, decryption_failed, plaintext,
};
use crate::vault::{Result, VaultError, lock};

/// The key that the current shares combine to: `known`, or after a rekey the copy in the
/// barrier. Either must decrypt the stored root key, because OpenBao's seal migrations leave
/// a copy of a retired key behind.
async fn shamir_key(
    reader: &dyn Reader,
    barrier: &Barrier,
    known: UnsealKey,
) -> Result<UnsealKey, OpenError> {
    let stored = reader.value(STORED_ROOT_KEY_PATH).await;
    let stored = stored.map_err(VaultError::from)?;
    let is_current = |key: &UnsealKey| {
        let root_key = key.open_root_key(stored.as_deref().unwrap_or_default());
        root_key.is_ok_and(|root_key| root_key == *barrier.keyring().root_key())
    };
    if is_current(&known) {
        return Ok(known);
    }
    let copy = plaintext(reader, barrier, UNSEAL_KEY_PATH).await?;
    let copy = copy.and_then(|key| UnsealKey::from_slice(&key).ok());
    copy.filter(is_current).ok_or(OpenError::WrongRootKey)
}

/// Opens the keyring in `reader` with `root_key`.
pub(crate) async fn open_keyring(
    reader: &dyn Reader,
    root_key: &RootKey,
    unseal_key: UnsealKey,
    seals: &Seals,
) -> Result<Unsealed, OpenError> {
    let missing = |path: &str| VaultError::Internal(format!("{path} is missing"));
    let keyring_stored = reader.value(KEYRING_PATH).await.map_err(VaultError::from)?;
    let keyring_stored = keyring_stored.ok_or_else(|| missing(KEYRING_PATH))?;
    let barrier = match Barrier::open(root_key, &keyring_stored) {
        Err(BarrierError::Authentication) => return Err(OpenError::WrongRootKey),
        opened => opened.map_err(decryption_failed)?,
    };
    let config = SealConfig::read(reader).await?;
    let unseal_key = match config.filter(SealConfig::is_auto) {
        None => shamir_key(reader, &barrier, unseal_key).await?,
        Some(_) => seals
            .recovery_key(reader, &barrier)
            .await?
            .ok_or_else(|| missing(SEAL_CONFIG))?,
    };
    Ok(Unsealed::new(reader, barrier, keyring_stored, unseal_key).await?)
}

// Finds the root key after a rotation, if possible. It is stored under the keyring's active key; if
// that is newer than this node's, the upgrade entries lead to it.
async fn newer_root_key(held: &Unsealed, reader: &dyn Reader) -> Result<Option<RootKey>> {
    if let Some(root_key) = handed_over_root_key(held.barrier.keyring().root_key(), reader).await? {
        return Ok(Some(root_key));
    }
    let Some(stored) = reader.value(ROOT_KEY_PATH).await? else {
        return Ok(None);
    };
    let mut newer: Option<Barrier> = None;
    loop {
        let barrier = newer.as_ref().unwrap_or(&held.barrier);
        match barrier.decrypt(ROOT_KEY_PATH, &stored) {
            Ok(json) => return Ok(Keyring::parse_root_key_entry(&json).ok()),
            // Each iteration learns one more term, or returns.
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

async fn upgraded(reader: &dyn Reader, barrier: &Barrier) -> Result<Option<Barrier>> {
    let path = upgrade_path(barrier.keyring().active_term());
    let stored = reader.value(&path).await?;
    let json = stored.and_then(|stored| barrier.decrypt(&path, &stored).ok());
    let keyring = json.and_then(|json| barrier.keyring().upgraded(&json).ok());
    Ok(keyring.and_then(|keyring| Barrier::new(keyring).ok()))
}

pub(crate) enum OpenError {
    /// Storage is encrypted under another root key.
    WrongRootKey,
    Other(VaultError),
}

impl From<VaultError> for OpenError {
    fn from(error: VaultError) -> Self {
        Self::Other(error)
    }
}

impl Reopen for Seal {
    fn keys_for<'a>(&'a self, reader: &'a dyn Reader) -> BoxFuture<'a, Result<Arc<Unsealed>>> {
        Box::pin(follow_keyring(self, reader))
    }
}

impl Seal {
    /// Follows storage, including the cluster's name and id. They change without the keyring when a
    /// snapshot is restored, and when a cluster that was bootstrapped from one is first unsealed.
    pub(crate) async fn follow_storage(&self) -> Result<Session> {
        let session = self.storage.local_session().await?;
        if self.backend.log().is_none() {
            return Ok(session);
        }
        let (held, reader) = (&session.unsealed, session.reader.as_ref());
        if ClusterInfo::read(reader, &held.barrier).await?.id != held.cluster.id {
            let _guard = self.transition.lock().await;
            if self.storage.holds(held)
                && let Ok(opened) = self.reopen(held, reader).await
            {
                self.storage.set_keys(Some(Arc::new(opened)));
            }
        }
        Ok(session)
    }

    /// The keyring in `reader`, opened by a node that holds an older one.
    pub(crate) async fn reopen(
        &self,
        held: &Unsealed,
        reader: &dyn Reader,
    ) -> Result<Unsealed, OpenError> {
        let unseal_key = held.unseal_key.clone();
        let root_key = held.barrier.keyring().root_key();
        match open_keyring(reader, root_key, unseal_key.clone(), &self.seals()).await {
            Err(OpenError::WrongRootKey) => {}
            result => return result,
        }
        // After a restore, only the shares may lead to the root key of a later snapshot.
        let stored = reader.value(STORED_ROOT_KEY_PATH).await;
        let stored = stored.map_err(VaultError::from)?;
        let by_shares = stored.and_then(|stored| unseal_key.open_root_key(&stored).ok());
        match newer_root_key(held, reader).await?.or(by_shares) {
            Some(root_key) => open_keyring(reader, &root_key, unseal_key, &self.seals()).await,
            None => Err(OpenError::WrongRootKey),
        }
    }

    /// As [`Self::reopen`], but also opens unrelated storage under this node's auto seal.
    pub(crate) async fn reopen_or_unwrap(
        &self,
        held: &Unsealed,
        reader: &dyn Reader,
    ) -> Result<Unsealed, OpenError> {
        let seals = self.seals();
        let mut opened = self.reopen(held, reader).await;
        // On failure the node seals; auto-unseal then retries and reports the reason.
        if matches!(opened, Err(OpenError::WrongRootKey))
            && let Ok(Some(unwrapped)) = seals.unwrap_root_key(reader).await
        {
            let unseal_key = held.unseal_key.clone();
            opened = open_keyring(reader, &unwrapped.root_key, unseal_key, &seals).await;
        }
        opened
    }
}

async fn follow_keyring(seal: &Seal, reader: &dyn Reader) -> Result<Arc<Unsealed>> {
    let guard = seal.transition.lock().await;
    // Another request may have opened it meanwhile.
    let held = seal.storage.keys().ok_or(VaultError::Sealed)?;
    if held.fits(reader).await? {
        return Ok(held);
    }
    // Only the newest view decides: the caller's may predate a restore that was followed.
    let newest = seal.backend.local();
    if held.fits(newest.as_ref()).await? {
        return Err(replaced_meanwhile());
    }
    let opened = match seal.reopen_or_unwrap(&held, newest.as_ref()).await {
        Ok(opened) => Arc::new(opened),
        Err(OpenError::Other(error)) => return Err(error),
        Err(OpenError::WrongRootKey) => {
            tracing::warn!(
                "storage was replaced by another cluster's: sealing; \
             unseal with the keys of the restored snapshot"
            );
            seal.close_barrier(Cause::KeysReplaced);
            drop(guard);
            stop_after_replacement(seal);
            return Err(VaultError::Sealed);
        }
    };
    tracing::info!("the keyring in storage changed: opened the new one");
    let peer_keys = seal
        .members
        .keys_for_peers(newest.as_ref(), &opened)
        .await?;
    let installed = peer_keys.keyring.clone();
    seal.backend.set_tls_keyring(peer_keys)?;
    seal.members.note_installed(&installed);
    let has_new_role = opened.dr_role != held.dr_role;
    {
        // In one step, so that no request finds the new keys beside shares for the old ones.
        let mut consents = lock(&seal.consents);
        seal.storage.set_keys(Some(Arc::clone(&opened)));
        if has_new_role || !opened.unseal_key.matches(held.unseal_key.as_bytes()) {
            *consents = Consents::default();
        }
    }
    if has_new_role {
        seal.storage.announce(Event::DrRoleChanged);
    }
    match opened.fits(reader).await? {
        true => Ok(opened),
        false => Err(replaced_meanwhile()),
    }
}

fn replaced_meanwhile() -> VaultError {
    // Nothing was executed, and a retry gets the new read view.
    VaultError::Physical(PhysicalError::Unavailable {
        reason: "storage was replaced during this request".to_owned(),
    })
}
