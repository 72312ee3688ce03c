//! The steps of self-initialization that need the vault's state. The server drives them.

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

/// Bootstraps a cluster with the state of `staging`, which has the same seal.
pub async fn adopt(vault: &Vault, staging: &Vault) -> Result<(), VaultError> {
    vault.seal.adopt(&staging.storage).await
}
