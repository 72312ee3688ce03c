//! Replaces the root key, and deletes the links from old keys to new ones.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::barrier::{KEYRING_PATH, Keyring, RootKey, UPGRADES, UnsealKey};
use crate::logical::Access;
use crate::physical::Reader;
use crate::vault::auto_seal::{Wrapper, put_seal_under};
use crate::vault::lifecycle::seal_state::{SealConfig, Unsealed};
use crate::vault::pipeline::Route;
use crate::vault::storage::{Batch, Session};
use crate::vault::{Response, Vault, VaultError};

/// How long a node may be behind a rotation and still follow.
const UPGRADES_KEPT_FOR: Duration = Duration::from_secs(120);

/// Somebody else replaced a key while shares were given.
pub(in crate::vault) const KEYRING_CHANGED: &str =
    "the keyring changed during the operation: provide the key shares again";

pub(in crate::vault) fn routes() -> Vec<Route> {
    vec![
        Route::new("rotate/root")
            .access(Access::Sudo)
            .write(
                "rotate-root",
                "Rotate the root key and keep the key shares.",
            )
            .run(async |call| call.vault.rotate_root_key(&call.session).await),
    ]
}

impl Vault {
    // The shares stay: what they open holds another root key now.
    async fn rotate_root_key(&self, session: &Session) -> Result<Option<Response>, VaultError> {
        let held = &session.unsealed;
        let config = read_seal_config(session).await?;
        let seal = self.seal_in_use(session).await?;
        let batch = rotated(held, seal.as_ref(), &held.unseal_key, &config).await?;
        let response = self.finish(batch, Response::default()).await?;
        if seal.is_some() {
            // The operator may retire the old wrapping key next.
            self.make_known().await;
        }
        Ok(response)
    }

    /// Ends the time in which a node may follow a rotation that it missed: who
    /// knows an old key could follow, too.
    pub(in crate::vault) async fn forget_upgrades(&self, held: &Unsealed, reader: &dyn Reader) {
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
pub(in crate::vault) async fn stored_seal_config(
    session: &Session,
) -> Result<SealConfig, VaultError> {
    read_seal_config(session).await?.require_shares()
}

/// As [`stored_seal_config`], but accepts zero recovery shares.
pub(in crate::vault) async fn read_seal_config(
    session: &Session,
) -> Result<SealConfig, VaultError> {
    let config = SealConfig::read(session.reader.as_ref()).await?;
    config.ok_or_else(|| VaultError::Internal("no usable seal configuration in storage".to_owned()))
}

/// Everything that opens the barrier, under new keys.
pub(in crate::vault) async fn rotated<'a>(
    held: &'a Unsealed,
    seal: Option<&Wrapper>,
    unseal_key: &UnsealKey,
    config: &SealConfig,
) -> Result<Batch<'a>, VaultError> {
    let keyring: Keyring = held.barrier.keyring().with_root_key(RootKey::generate());
    let mut batch = Batch::new(&held.barrier);
    batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
    // Vault's copy of the root key that is being replaced. A secondary's belongs to its primary.
    if !held.dr_role.is_secondary() {
        batch.delete("core/master");
    }
    put_seal_under(seal, &mut batch, &keyring, unseal_key, config).await?;
    Ok(batch)
}
