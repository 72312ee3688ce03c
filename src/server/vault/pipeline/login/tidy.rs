//! Runs the tidy hooks of the auth methods on the active node.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::MountStorage;
use crate::logical::TidyStep;
use crate::vault::Result;
use crate::vault::mounts::{MountTable, StoredMount};
use crate::vault::storage::Storage;

pub(crate) const INTERVAL: Duration = Duration::from_secs(60);

pub(crate) async fn tidy_all(storage: &Storage) -> Result<()> {
    let table = MountTable::read(&storage.session().await?).await?;
    for mount in table.all() {
        if let Some(method) = mount.entry.auth_method()
            && let Some(start) = method.tidy
            && let Err(error) = tidy(storage, mount, start()).await
        {
            tracing::warn!(mount = mount.entry.api_path(), %error, "failed to tidy; will retry");
        }
    }
    Ok(())
}

async fn tidy(storage: &Storage, mount: &StoredMount, first: TidyStep) -> Result<()> {
    let (mut steps, mut planned_in) = (vec![first], None);
    while let Some(TidyStep(step)) = steps.pop().filter(|_| storage.serves_clients()) {
        let session = Arc::new(storage.session().await?);
        // A restore invalidates what earlier steps have seen.
        let epoch = session.reader.restore_epoch();
        if *planned_in.get_or_insert(epoch) != epoch {
            break;
        }
        let entries = MountStorage::new(Arc::clone(&session), mount.entry.data_prefix());
        steps.extend(step(entries.clone(), SystemTime::now()).await?);
        let mut batch = session.batch();
        batch.expect(&mount.storage_path, Some(&mount.stored));
        entries.drain_into(&mut batch);
        if !batch.is_empty() {
            storage.commit(batch).await?;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
