//! `sys/rotate…`: a new key for what is written from now on.
//!
//! Nothing that is stored is encrypted anew: the keyring keeps the keys of all
//! terms. Nodes open the new keyring when they next look; one that missed
//! several finds the keys in between at `core/upgrade/`, for two minutes.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use super::init::put_seal;
use super::seal_state::{SealConfig, Unsealed};
use super::storage::{Batch, Committed, SEAL_CONFIG, Session, decryption_failed};
use super::sys_paths::only;
use super::{Method, Request, Response, Vault, VaultError, rfc3339};
use crate::barrier::{
    Barrier, KEYRING_PATH, Keyring, ROOT_KEY_PATH, RootKey, UPGRADES, UnsealKey, upgrade_path,
};
use crate::physical::Reader;

/// How long a node may be behind a rotation and still follow.
const UPGRADES_KEPT_FOR: Duration = Duration::from_secs(120);

/// Somebody else replaced a key while shares were given.
pub(super) const KEYRING_CHANGED: &str = "the keyring was changed meanwhile: give the shares again";

impl Vault {
    /// `sys/rotate`, `sys/rotate/keyring` and `sys/rotate/root`; `None` asks for
    /// another try.
    pub(super) async fn rotation_path(
        &self,
        session: &Session,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        match path {
            "rotate" | "rotate/keyring" => {
                only(request, Method::Update)?;
                self.rotate_barrier_key(session).await
            }
            "rotate/root" => {
                only(request, Method::Update)?;
                self.rotate_root_key(session).await
            }
            _ => Err(VaultError::UnsupportedPath),
        }
    }

    async fn rotate_barrier_key(&self, session: &Session) -> Result<Option<Response>, VaultError> {
        let held = &session.unsealed;
        let now = rfc3339(SystemTime::now());
        let keyring = held.barrier.keyring().with_next_term(now);
        let next = Barrier::new(keyring).map_err(decryption_failed)?;
        let before = held.barrier.keyring().active_term();
        let upgrade = next.keyring().upgrade_entry();
        let mut batch = Batch::new(&next);
        batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
        batch.put_plain(KEYRING_PATH, next.keyring().seal());
        batch.put(ROOT_KEY_PATH, &next.keyring().root_key_entry());
        let path = upgrade_path(before);
        batch.put_plain(&path, held.barrier.encrypt(&path, &upgrade));
        let committed = self.commit(batch).await?;
        tracing::info!(term = before + 1, "a new key encrypts from now on");
        Ok(done(committed))
    }

    // The shares stay: what they open holds another root key now.
    async fn rotate_root_key(&self, session: &Session) -> Result<Option<Response>, VaultError> {
        let held = &session.unsealed;
        let config = stored_seal_config(session).await?;
        let batch = rotated(held, RootKey::generate(), &held.unseal_key, &config);
        Ok(done(self.commit(batch).await?))
    }

    /// Ends the time in which a node may follow a rotation that it missed: who
    /// knows an old key could follow, too.
    pub(super) async fn forget_upgrades(&self, held: &Unsealed, reader: &dyn Reader) {
        let is_due = self.is_active() && UPGRADES_KEPT_FOR < held.since.elapsed();
        if !is_due || held.upgrades_forgotten.load(Ordering::Relaxed) {
            return;
        }
        let Ok(names) = reader.list(UPGRADES).await else {
            return;
        };
        let mut batch = Batch::new(&held.barrier);
        batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
        names
            .iter()
            .for_each(|name| batch.delete(&format!("{UPGRADES}{name}")));
        if names.is_empty() || self.commit(batch).await.is_ok() {
            held.upgrades_forgotten.store(true, Ordering::Relaxed);
        }
    }
}

// Not this node's own: that may be what it remembers of a storage out of reach.
pub(super) async fn stored_seal_config(session: &Session) -> Result<SealConfig, VaultError> {
    let stored = session.stored(SEAL_CONFIG).await?;
    let config = stored.and_then(|json| SealConfig::parse(&json));
    config.ok_or_else(|| VaultError::Internal("no usable seal configuration in storage".to_owned()))
}

/// Everything that opens the barrier, under new keys.
pub(super) fn rotated<'a>(
    held: &'a Unsealed,
    root_key: RootKey,
    unseal_key: &UnsealKey,
    config: &SealConfig,
) -> Batch<'a> {
    let keyring: Keyring = held.barrier.keyring().with_root_key(root_key);
    let mut batch = Batch::new(&held.barrier);
    batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
    // Vault's copy of the root key that is being replaced.
    batch.delete("core/master");
    put_seal(&mut batch, &keyring, unseal_key, config);
    batch
}

fn done(committed: Committed) -> Option<Response> {
    match committed {
        Committed::Applied => Some(Response::default()),
        Committed::Conflict => None,
    }
}
