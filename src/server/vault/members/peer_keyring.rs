//! The peer TLS keyring: every unsealed node uses the stored one, and the active node rotates it
//! when `membership::rotation` says so.

mod rollback;

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Members, lineage};
use crate::barrier::UnsealKey;
use crate::logical::data;
use crate::membership::rotation::{Phase, Step};
use crate::membership::{Keyring, KeyringWatch, MemberKey, PeerKeys, Rotation};
use crate::physical::Reader;
use crate::types::{LogIndex, Millis, StoredValue};
use crate::vault::storage::{
    Committed, PEER_KEYRING, SUCCESSION, Session, Unsealed, decryption_failed,
};
use crate::vault::{Response, Result, VaultError, lock, object};

pub(crate) struct PeerKeyringState {
    begun: Instant,
    watch: KeyringWatch,
    used: Option<StoredValue>,
    live: Option<rollback::Live>,
}

impl Default for PeerKeyringState {
    fn default() -> Self {
        Self {
            begun: Instant::now(),
            watch: KeyringWatch::default(),
            used: None,
            live: None,
        }
    }
}

impl PeerKeyringState {
    pub(super) fn forget_live(&mut self) {
        self.live = None;
    }

    // Monotonic, so changes of the system clock have no effect.
    fn now(&self) -> Millis {
        Millis(u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}

/// The keyring in one read view.
struct Stored {
    value: StoredValue,
    keyring: Keyring,
    index: u64,
}

/// The keys that the backend needs to connect to its peers.
async fn peer_keys(reader: &dyn Reader, unsealed: &Unsealed, stored: &[u8]) -> Result<PeerKeys> {
    let keyring = unsealed.barrier.decrypt(PEER_KEYRING, stored);
    let succession = reader.value(SUCCESSION).await?;
    Ok(PeerKeys {
        keyring: keyring.map_err(decryption_failed)?,
        as_of: LogIndex(reader.applied_index()),
        member_key: Some(MemberKey::derived_from(unsealed.unseal_key.as_bytes())),
        succession: succession.map(|word| word.to_vec()).unwrap_or_default(),
    })
}

impl Members {
    /// As [`peer_keys`], but with an empty keyring if storage has none yet: Raft was never
    /// bootstrapped over it, or its entries came from an archive or a migration.
    pub(crate) async fn keys_for_peers(
        &self,
        reader: &dyn Reader,
        unsealed: &Unsealed,
    ) -> Result<PeerKeys> {
        let mut keys = match reader.value(PEER_KEYRING).await? {
            Some(stored) => peer_keys(reader, unsealed, &stored).await?,
            None => PeerKeys::from(Vec::new()),
        };
        if let Some(live) = &lock(&self.peer_keyring).live
            && let Some(newer) = live.newer_than(parsed(&keys.keyring).ok().as_ref())
        {
            keys.keyring = newer.to_stored();
        }
        Ok(keys)
    }

    /// Called after `Seal` has given the backend this keyring. A rollback may follow at once, and
    /// the poll may have installed a newer one meanwhile, which it then installs again.
    pub(crate) fn note_installed(&self, keyring: &[u8]) {
        lock(&self.peer_keyring).used = None;
        if let Ok(keyring) = parsed(keyring) {
            rollback::note_installed(self, keyring);
        }
    }

    /// A throwaway keyring, with which a member can still request the current one from its peers.
    pub(crate) fn keys_to_ask_with(&self, unseal_key: &UnsealKey) -> PeerKeys {
        PeerKeys {
            member_key: Some(MemberKey::derived_from(unseal_key.as_bytes())),
            ..PeerKeys::from((self.generate_peer_keyring)())
        }
    }

    /// The keyring of a cluster that is being bootstrapped. Its term follows that of a lost
    /// cluster's keyring, so that it does not look like a rollback.
    pub(crate) async fn first_keyring(&self, keys: &Unsealed) -> Result<Zeroizing<Vec<u8>>> {
        let json = self.generate_keyring();
        let stored = self.backend.local().value(PEER_KEYRING).await?;
        let former =
            stored.and_then(|it| parsed(&keys.barrier.decrypt(PEER_KEYRING, &it).ok()?).ok());
        let Some((mut keyring, former)) = parsed(&json).ok().zip(former) else {
            return Ok(json);
        };
        keyring.term = former.term.saturating_add(1);
        Ok(keyring.to_stored())
    }

    pub(crate) fn generate_keyring(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new((self.generate_peer_keyring)())
    }

    /// Extends the lineage and follows the stored keyring.
    pub(super) async fn maintain_keys(&self) -> Result<()> {
        if self.backend.membership().is_none() {
            return Ok(());
        }
        let session = self.storage.local_session().await?;
        if 1 < self.backend.servers().1.len()
            && let Err(error) = lineage::maintain(&self.storage, &session).await
        {
            tracing::debug!(%error, "failed to store the lineage; will retry");
        }
        self.follow_keyring(&session).await
    }

    /// Uses the keyring in `session` unless it was rolled back, and rotates it when that is due.
    pub(crate) async fn follow_keyring(&self, session: &Session) -> Result<()> {
        let stored = stored_keyring(session).await?;
        let is_rolled_back = rollback::undo(self, session, stored.as_ref()).await?;
        let Some(stored) = stored.filter(|_| !is_rolled_back) else {
            return Ok(());
        };
        if lock(&self.peer_keyring).used.as_ref() != Some(&stored.value) {
            let keys = peer_keys(session.reader.as_ref(), &session.unsealed, &stored.value).await?;
            self.backend.set_tls_keyring(keys)?;
            lock(&self.peer_keyring).used = Some(stored.value.clone());
        }
        let is_new = {
            let mut state = lock(&self.peer_keyring);
            let now = state.now();
            state.watch.note(&stored.keyring, now)
        };
        if is_new {
            tracing::info!(phase = %stored.keyring.phase(), active_key = stored.keyring.active_key_id,
                keys = stored.keyring.keys.len(), "raft TLS keyring in use");
        }
        if self.storage.is_active() && !self.storage.is_restoring() {
            self.renew_peer_keyring(session, &stored).await?;
        }
        Ok(())
    }

    async fn renew_peer_keyring(&self, session: &Session, stored: &Stored) -> Result<()> {
        let behind = self
            .storage
            .membership()?
            .members_without(stored.keyring.digest());
        let seen = {
            let state = lock(&self.peer_keyring);
            let age = age_by_clock(&stored.keyring);
            state.watch.observe(state.now(), age, behind.is_empty())
        };
        let Some(step) = self.rotation().due(&stored.keyring, &seen) else {
            return Ok(());
        };
        if step != Step::Offer && !behind.is_empty() {
            tracing::warn!(
                members = behind.join(", "),
                "continuing raft TLS key rotation without lagging members; they will request the \
                 keyring when they reconnect"
            );
        }
        self.take_step(session, stored, step).await.map(drop)
    }

    async fn take_step(&self, session: &Session, stored: &Stored, step: Step) -> Result<Committed> {
        let next = match step {
            Step::Offer => {
                // Key generation takes several milliseconds of CPU time.
                let made = tokio::task::spawn_blocking(self.generate_peer_keyring).await;
                let made = made.map_err(|error| VaultError::Internal(error.to_string()))?;
                let made = parsed(&made)?.keys.pop();
                let key = made.ok_or_else(|| {
                    VaultError::Internal("generate raft TLS key: no key".to_owned())
                })?;
                stored.keyring.offering(key, stored.index + 1)
            }
            Step::Activate => stored.keyring.activated(),
            Step::Retire => stored.keyring.retired(),
        };
        let mut batch = session.batch();
        batch.expect(PEER_KEYRING, Some(&stored.value));
        batch.put(PEER_KEYRING, &next.to_stored());
        let digest = stored.keyring.digest();
        if step == Step::Offer
            && self
                .storage
                .membership()?
                .members_without(digest)
                .is_empty()
        {
            // Every member has had the restored storage for a rotation period.
            batch.delete(SUCCESSION);
        }
        let committed = self.storage.commit(batch).await?;
        if committed == Committed::Applied {
            rollback::note_stored(self, &next);
            let newest = next.newest().map_or("", |key| key.id.as_str());
            tracing::info!(
                key = newest,
                "{}",
                match step {
                    Step::Offer => "raft TLS: a new key is offered to the members",
                    Step::Activate => "raft TLS: members now connect with the new key",
                    Step::Retire => "raft TLS: only the new key is accepted",
                }
            );
        }
        Ok(committed)
    }

    fn rotation(&self) -> Rotation {
        let period = self.options.keyring_rotation_period.as_millis();
        Rotation {
            period: Millis(u64::try_from(period).unwrap_or(u64::MAX)),
        }
    }

    /// `GET sys/storage/raft/keyring`: the rotation's progress, without key material.
    pub(crate) async fn keyring_status(&self, session: &Session) -> Result<Response> {
        let stored = stored_keyring(session).await?;
        let keyring = stored.ok_or(VaultError::NotFound)?.keyring;
        let key = |key: &crate::membership::KeyringKey| -> Value {
            json!({"id": key.id, "created_time": key.created.to_string()})
        };
        Ok(data(object(json!({
            "phase": keyring.phase().to_string(),
            "active_key_id": keyring.active_key_id,
            "keys": keyring.keys.iter().map(key).collect::<Vec<_>>(),
            "rotation_period": self.options.keyring_rotation_period.as_secs(),
            "waiting_for": self.storage.membership()?.members_without(keyring.digest()),
        }))))
    }

    /// `POST sys/storage/raft/keyring/rotate`: starts a rotation unless one is in progress. Fails
    /// during a restore, which keeps the keyring that it began with. `None` asks for a retry.
    pub(crate) async fn rotate_keyring(&self, session: &Session) -> Result<Option<Response>> {
        self.storage.refuse_during_restore()?;
        let stored = stored_keyring(session).await?.ok_or(VaultError::NotFound)?;
        if stored.keyring.phase() != Phase::Settled {
            return Ok(Some(Response::default()));
        }
        match self.take_step(session, &stored, Step::Offer).await? {
            Committed::Applied => Ok(Some(Response::default())),
            Committed::Conflict => Ok(None),
        }
    }
}

async fn stored_keyring(session: &Session) -> Result<Option<Stored>> {
    let Some(value) = session.stored(PEER_KEYRING).await? else {
        return Ok(None);
    };
    let json = session.decrypt(PEER_KEYRING, &value)?;
    Ok(Some(Stored {
        keyring: parsed(&json)?,
        index: session.reader.applied_index(),
        value,
    }))
}

fn parsed(json: &[u8]) -> Result<Keyring> {
    Keyring::parse(json).map_err(|error| VaultError::Internal(error.to_string()))
}

/// Returns 0 for a key whose creation time is in the future.
fn age_by_clock(keyring: &Keyring) -> Millis {
    let created = keyring.newest().map_or(0, |key| key.created.seconds);
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |since| {
        i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
    });
    Millis(
        u64::try_from(now.saturating_sub(created))
            .unwrap_or(0)
            .saturating_mul(1000),
    )
}
