//! Replaces the root key, and deletes the links from old keys to new ones.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Route, Seal};
use crate::barrier::{KEYRING_PATH, Keyring, RootKey, UPGRADES, UnsealKey};
use crate::logical::Access;
use crate::vault::auto_seal::emergency::{self, EMERGENCY_KEY};
use crate::vault::auto_seal::{Shares, Wrapper, put_seal_under};
use crate::vault::storage::seal_config::{SealConfig, read_seal_config};
use crate::vault::storage::{Batch, Committed, Session};
use crate::vault::{Response, Result};

/// How long a node may be behind a rotation and still follow.
const UPGRADES_KEPT_FOR: Duration = Duration::from_secs(120);

/// The error for a key rotation that ran while shares were being submitted.
pub(crate) const KEYRING_CHANGED: &str =
    "the keyring changed during the operation: provide the key shares again";

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("rotate/root")
            .access(Access::Sudo)
            .write(
                "rotate-root",
                "Rotate the root key and keep the key shares.",
            )
            .run(async |call| rotate_root_key(&call.owner, &call.session).await),
    ]
}

// The key shares stay valid, and open the new root key.
async fn rotate_root_key(owner: &Seal, session: &Session) -> Result<Option<Response>> {
    let held = &session.unsealed;
    let config = read_seal_config(session).await?;
    let seal = owner.seal_in_use(session).await?;
    let batch = rotated(session, seal.as_ref(), &held.unseal_key, &config).await?;
    let mut response = owner
        .storage
        .finish(batch.queued_with(session), Response::default())
        .await?;
    if let Some(response) = response.as_mut().filter(|_| seal.is_some()) {
        // The operator may retire the old wrapping key next.
        response.warnings = owner.storage.make_known().await;
    }
    Ok(response)
}

/// Deletes the upgrade entries after [`UPGRADES_KEPT_FOR`]. They let a node follow a rotation
/// that it missed, but also an attacker who knows an old key.
pub(super) async fn forget_upgrades(seal: &Seal, session: &Session) {
    #[derive(Default)]
    struct Forgotten(AtomicBool);
    let (held, Forgotten(is_done)) = (&session.unsealed, session.cache());
    if held.since.elapsed() <= UPGRADES_KEPT_FOR || is_done.load(Ordering::Relaxed) {
        return;
    }
    let Ok(names) = session.reader.list(UPGRADES).await else {
        return;
    };
    let mut batch = Batch::new(&held.barrier);
    batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
    names
        .iter()
        .for_each(|name| batch.delete(&format!("{UPGRADES}{name}")));
    if names.is_empty() || matches!(seal.storage.commit(batch).await, Ok(Committed::Applied)) {
        is_done.store(true, Ordering::Relaxed);
    }
}

/// A batch that rewrites the keyring and the seal entries for a new root key.
pub(crate) async fn rotated<'a>(
    session: &'a Session,
    seal: Option<&Wrapper>,
    unseal_key: &UnsealKey,
    config: &SealConfig,
) -> Result<Batch<'a>> {
    let (held, reader) = (&session.unsealed, session.reader.as_ref());
    let keyring: Keyring = held.barrier.keyring().with_root_key(RootKey::generate());
    let mut batch = Batch::new(&held.barrier);
    batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
    // Vault's copy of the root key that is being replaced. A secondary's belongs to its primary.
    if !held.dr_role.is_secondary() {
        batch.delete("core/master");
    }
    // Enabling emergency unseal does not change the keyring.
    batch.expect(
        EMERGENCY_KEY,
        session.stored(EMERGENCY_KEY).await?.as_deref(),
    );
    let shares = Shares {
        key: unseal_key,
        config,
        emergency_unseal: emergency::is_enabled(reader, held).await?,
    };
    put_seal_under(seal, &mut batch, &keyring, shares).await?;
    Ok(batch)
}
