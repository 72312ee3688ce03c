//! Runs the tidy hooks of the auth methods on the active node.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use super::{Logins, MountStorage};
use crate::logical::TidyStep;
use crate::vault::mounts::{MountTable, StoredMount};
use crate::vault::{Vault, VaultError};

const INTERVAL: Duration = Duration::from_secs(60);

impl Logins {
    /// Tidies periodically and on request, until the vault is gone.
    pub(in crate::vault) async fn keep_tidy(vault: Weak<Vault>) {
        while let Some(wanted) = vault
            .upgrade()
            .map(|vault| Arc::clone(&vault.logins.tidy_wanted))
        {
            let _ = tokio::time::timeout(INTERVAL, wanted.notified()).await;
            if let Some(vault) = vault.upgrade().filter(|vault| vault.serves_clients())
                && let Err(error) = tidy_all(&vault).await
            {
                tracing::debug!(%error, "failed to read the auth methods to tidy; will retry");
            }
        }
    }
}

async fn tidy_all(vault: &Vault) -> Result<(), VaultError> {
    let table = MountTable::read(&vault.session().await?).await?;
    for mount in table.all() {
        if let Some(method) = mount.entry.auth_method()
            && let Some(start) = method.tidy
            && let Err(error) = tidy(vault, mount, start()).await
        {
            tracing::warn!(mount = mount.entry.api_path(), %error, "failed to tidy; will retry");
        }
    }
    Ok(())
}

async fn tidy(vault: &Vault, mount: &StoredMount, first: TidyStep) -> Result<(), VaultError> {
    let (mut steps, mut planned_in) = (vec![first], None);
    while let Some(TidyStep(step)) = steps.pop().filter(|_| vault.serves_clients()) {
        let session = Arc::new(vault.session().await?);
        // A restore invalidates what earlier steps have seen.
        let epoch = session.reader.restore_epoch();
        if *planned_in.get_or_insert(epoch) != epoch {
            break;
        }
        let storage = MountStorage::new(Arc::clone(&session), mount.entry.data_prefix());
        steps.extend(step(storage.clone(), SystemTime::now()).await?);
        let mut batch = session.batch();
        batch.expect(&mount.storage_path, Some(&mount.stored));
        storage.drain_into(&mut batch);
        if !batch.is_empty() {
            vault.commit(batch).await?;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
