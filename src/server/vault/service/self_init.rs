//! The steps of self-initialization that need the vault's state. The server drives them.

pub use crate::builtin::go_template::Template;
pub use crate::vault::policies::administration::can_write_policies;
pub use crate::vault::seal::seal_proof::ChallengeSecret;
use crate::vault::storage::LOCKOUT;
use crate::vault::{Vault, VaultError};

/// Makes the node refuse other ways to create a cluster. Call it after `start_retry_join`.
pub fn begin(vault: &Vault) {
    vault.joiner.begin_self_init();
}

/// Shows in `sys/health` why there is no cluster yet.
pub fn report(vault: &Vault, obstacle: Option<String>) {
    vault.joiner.report_self_init(obstacle);
}

/// Asks the other servers, and says what this node waits for unless it may create the cluster.
pub async fn check_founder(vault: &Vault) -> Result<(), String> {
    vault.joiner.check_founder().await
}

/// Keeps a vault that may be discarded from changing other systems.
pub fn mark_staging(vault: &Vault) {
    vault.storage.mark_staging();
}

/// Leaves `warning` in `staging`, for `sys/health` of every member.
pub async fn warn_of_lockout(staging: &Vault, warning: &str) -> Result<(), VaultError> {
    let session = staging.storage.session().await?;
    let mut batch = session.batch();
    batch.put(LOCKOUT, warning.as_bytes());
    staging.storage.commit(batch).await?;
    Ok(())
}

/// Bootstraps a cluster with the state of `staging`, which has the same seal.
pub async fn adopt(vault: &Vault, staging: &Vault) -> Result<(), VaultError> {
    vault.seal.adopt(&staging.storage).await
}
