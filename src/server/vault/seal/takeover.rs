//! Bootstraps Raft over a database. Taking the database from another cluster needs a token, a
//! threshold of key shares or a file in the node's data directory.
//!
//! Being unsealed is no authority: an auto seal unseals every node that starts, and a node that
//! waits to join is unsealed too.

use super::Seal;
use super::bootstrap::finish_bootstrap;
use super::consent::must_open_seal;
use super::unseal::{check_length, decode_share};
use crate::barrier::random_bytes;
use crate::logical::bad;
use crate::seal::{Progress, Provided};
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{PEER_KEYRING, SEAL_CONFIG, malformed};
use crate::vault::{Result, VaultError, internal, lock};

const HAS_STATE: &str = "cluster already has state";
const NO_SHARES: &str = "the cluster has no recovery keys: send a token, or create the file \
                         raft/force-bootstrap in this node's raft directory and send no key";

impl Seal {
    /// `authorized` is awaited only if `force` needs a token.
    pub(crate) async fn raft_bootstrap(
        &self,
        authorized: impl Future<Output = Result<()>>,
        force: bool,
    ) -> Result<()> {
        let has_permit = force && take_permit(self).await?;
        check_mode(self)?;
        if has_permit {
            tracing::warn!("forcing a bootstrap, authorized by raft/force-bootstrap");
        } else if force {
            authorized.await?;
        }
        create_cluster(self, force).await
    }

    /// Takes one key share for a forced bootstrap, and performs it with the last. Returns the
    /// counts of given and required shares. If the combined key is wrong, all shares are discarded.
    pub(crate) async fn bootstrap_with_share(&self, key: &str) -> Result<(usize, usize)> {
        check_mode(self)?;
        if self.backend.cluster_id().is_some() {
            return Err(has_state(HAS_STATE));
        }
        let share = decode_share(key.trim())?;
        check_length(&share)?;
        let session = self.storage.session().await?;
        let config = SealConfig::read(session.reader.as_ref()).await?;
        let required = usize::from(
            config
                .ok_or_else(|| malformed(SEAL_CONFIG))?
                .secret_threshold,
        );
        if required == 0 {
            return bad(NO_SHARES);
        }
        let combined = {
            let given = &mut lock(&self.consents).takeover;
            // Under the lock, so that no share outlives the seal.
            check_mode(self)?;
            let progress = given.get_or_insert_with(|| Progress::new(required));
            match progress.provide(share, String::new) {
                Ok(Provided::Pending) => return Ok((progress.count(), required)),
                Ok(Provided::Complete(combined)) => combined,
                Err(error) => return bad(format!("failed to compute combined key: {error}")),
            }
        };
        must_open_seal(&session, &combined, "invalid key").await?;
        drop(session);
        tracing::warn!("forcing a bootstrap, authorized by key shares");
        create_cluster(self, true).await?;
        Ok((required, required))
    }
}

/// Deletes `raft/force-bootstrap`, and returns whether it existed. A file that stayed would
/// authorize any client later.
pub(super) async fn take_permit(seal: &Seal) -> Result<bool> {
    let elects = seal.storage.is_ha_only();
    Ok(elects && seal.storage.membership()?.take_bootstrap_permit().await?)
}

fn check_mode(seal: &Seal) -> Result<()> {
    if seal.storage.is_sealed() {
        return sealed();
    }
    match (seal.backend.membership(), seal.backend.log()) {
        (None, _) => internal("raft backend not in use"),
        (_, Some(_)) => Err(has_state(HAS_STATE)),
        _ => Ok(()),
    }
}

async fn create_cluster(seal: &Seal, force: bool) -> Result<()> {
    if seal.backend.cluster_id().is_none() {
        // Opens the keyring of a database that was restored a moment ago.
        seal.storage.session().await?;
    }
    let _guard = seal.transition.lock().await;
    let Some(keys) = seal.storage.keys() else {
        return sealed();
    };
    if seal.backend.cluster_id().is_some() {
        return Err(has_state(HAS_STATE));
    }
    let stored = {
        let view = seal.backend.confirmed().await?;
        if !keys.fits(&*view).await? {
            return internal("the stored keys changed before the bootstrap: try again");
        }
        view.value(PEER_KEYRING).await?
    };
    if stored.is_some() && !force {
        let text = "could not generate TLS keyring during bootstrap: TLS keyring already present";
        return internal(text);
    }
    take_permit(seal).await?;
    if force {
        seal.backend.disown().await?;
    }
    let founded = seal.backend.bootstrap(*random_bytes()).await;
    founded.map_err(|error| has_state(&error.to_string()))?;
    finish_bootstrap(seal, &keys, force).await
}

fn sealed() -> Result<()> {
    bad("node must be unsealed to bootstrap")
}

/// Matches OpenBao's error text.
fn has_state(reason: &str) -> VaultError {
    VaultError::Internal(format!(
        "could not bootstrap clustered storage: error bootstrapping cluster: {reason}"
    ))
}
