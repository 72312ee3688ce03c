//! Bootstraps Raft over a database. Taking the database from another cluster needs a token, a
//! threshold of key shares or a file in the node's data directory.
//!
//! Being unsealed is no authority: an auto seal unseals every node that starts, and a node that
//! waits to join is unsealed too.

use crate::barrier::random_bytes;
use crate::logical::bad;
use crate::physical::RaftRole;
use crate::seal::{Progress, Provided};
use crate::vault::lifecycle::consent::must_open_seal;
use crate::vault::lifecycle::seal_state::SealConfig;
use crate::vault::lifecycle::unseal::{check_length, decode_share};
use crate::vault::policies::Operation;
use crate::vault::storage::{PEER_KEYRING, SEAL_CONFIG, malformed};
use crate::vault::{Vault, VaultError, lock};

const PATH: &str = "sys/storage/raft/bootstrap";
const HAS_STATE: &str = "cluster already has state";
const NO_SHARES: &str = "the cluster has no recovery keys: send a token, or create the file \
                         raft/force-bootstrap in this node's raft directory and send no key";

/// See [`Vault::raft_bootstrap`].
pub(super) async fn bootstrap(
    vault: &Vault,
    token: Option<&str>,
    force: bool,
) -> Result<(), VaultError> {
    let has_permit = force && take_permit(vault).await?;
    check_mode(vault)?;
    if has_permit {
        tracing::warn!("forcing a bootstrap, authorized by raft/force-bootstrap");
    } else if force {
        let session = vault.session().await?;
        let authorized = vault.authorize_endpoint(&session, token, Operation::Update, PATH);
        authorized.await?;
    }
    create_cluster(vault, force).await
}

/// Takes one key share for a forced bootstrap, and performs it with the last. Returns how many
/// shares were given and how many are required.
///
/// # Errors
/// `BadRequest` for shares that are not the current ones, which are then all forgotten.
#[doc(hidden)]
pub async fn bootstrap_with_share(vault: &Vault, key: &str) -> Result<(usize, usize), VaultError> {
    check_mode(vault)?;
    if vault.backend.cluster_id().is_some() {
        return Err(has_state(HAS_STATE));
    }
    let share = decode_share(key.trim())?;
    check_length(&share)?;
    let session = vault.session().await?;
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
        let given = &mut lock(&vault.consents).takeover;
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
    create_cluster(vault, true).await?;
    Ok((required, required))
}

/// Deletes `raft/force-bootstrap`, and returns whether it existed. A file that stayed would
/// authorize any client later.
pub(super) async fn take_permit(vault: &Vault) -> Result<bool, VaultError> {
    let elects = vault.backend.raft_role() == RaftRole::Election;
    Ok(elects && vault.backend.take_bootstrap_permit().await?)
}

fn check_mode(vault: &Vault) -> Result<(), VaultError> {
    if vault.unsealed.load().is_none() {
        return sealed();
    }
    match vault.backend.raft_role() {
        RaftRole::Storage => Err(has_state(HAS_STATE)),
        RaftRole::None => Err(VaultError::Internal("raft backend not in use".to_owned())),
        RaftRole::Election => Ok(()),
    }
}

async fn create_cluster(vault: &Vault, force: bool) -> Result<(), VaultError> {
    let _guard = vault.lifecycle.lock().await;
    let Some(keys) = vault.unsealed.load_full() else {
        return sealed();
    };
    if vault.backend.cluster_id().is_some() {
        return Err(has_state(HAS_STATE));
    }
    let stored = vault.backend.confirmed().await?.value(PEER_KEYRING).await?;
    if stored.is_some() && !force {
        let text = "could not generate TLS keyring during bootstrap: TLS keyring already present";
        return Err(VaultError::Internal(text.to_owned()));
    }
    take_permit(vault).await?;
    if force {
        vault.backend.disown().await?;
    }
    let founded = vault.backend.bootstrap(*random_bytes()).await;
    founded.map_err(|error| has_state(&error.to_string()))?;
    vault.finish_bootstrap(&keys).await
}

fn sealed() -> Result<(), VaultError> {
    bad("node must be unsealed to bootstrap")
}

/// In OpenBao's words.
fn has_state(reason: &str) -> VaultError {
    VaultError::Internal(format!(
        "could not bootstrap clustered storage: error bootstrapping cluster: {reason}"
    ))
}
