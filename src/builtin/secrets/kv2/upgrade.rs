//! Turns each entry of a version 1 mount into version 1 of a secret.
//!
//! A step deletes the entries that it converts, so the remaining ones are the progress. It
//! also rewrites `upgrading`, which makes concurrent steps conflict.

use std::sync::Arc;
use std::time::SystemTime;

use prost::Message;

use super::names;
use super::records::{Config, Time};
use super::store::{Mode, Store, UPGRADING, own_key, upgrade_info};
use crate::logical::{Page, Storage, Upgrade, VaultError, bad};

pub(super) const UPGRADE: Upgrade = Upgrade {
    check: |storage, bytes_max| Box::pin(check(storage, bytes_max)),
    step: |storage, bytes_max| Box::pin(step(storage, bytes_max)),
};

const STEP_SECRETS_MAX: usize = 100;
const STEP_BYTES_MAX: usize = 512 << 10;
/// At least what a version record adds to the data.
const VERSION_BYTES: usize = 24;

async fn check(storage: Arc<dyn Storage>, bytes_max: usize) -> Result<(), VaultError> {
    for path in unconverted(&*storage, &Page::ALL).await? {
        let data = storage.get(&path).await?.unwrap_or_default();
        if let Some(reason) = obstacle(&path, &data, bytes_max) {
            return bad(format!(
                "cannot upgrade the secret {path:?}: {reason}; change or delete it first"
            ));
        }
        tokio::task::consume_budget().await;
    }
    Ok(())
}

fn obstacle(path: &str, data: &[u8], bytes_max: usize) -> Option<String> {
    if names::canonical(path) != path {
        return Some("its path has an empty segment".to_owned());
    }
    if bytes_max < data.len() + VERSION_BYTES {
        return Some("it would exceed max_entry_size".to_owned());
    }
    names::check(path).err().map(|error| error.to_string())
}

async fn step(storage: Arc<dyn Storage>, bytes_max: usize) -> Result<(), VaultError> {
    let (storage, now) = (&*storage, Time::from(SystemTime::now()));
    let mut info = upgrade_info(storage, Mode::Write).await?;
    if info.done {
        return Ok(());
    }
    let store = Store::open(storage, Mode::Write).await?;
    let (mut page, mut bytes) = (
        Page {
            limit: STEP_SECRETS_MAX,
            ..Page::ALL
        },
        0,
    );
    while bytes == 0 && !info.done {
        let paths = unconverted(storage, &page).await?;
        info.done = paths.is_empty();
        for path in paths {
            page = Page::after(&path, STEP_SECRETS_MAX);
            let data = storage.get(&path).await?.unwrap_or_default();
            // It was written after the check. Failing would keep the whole mount unavailable.
            if let Some(reason) = obstacle(&path, &data, bytes_max) {
                tracing::error!(
                    path,
                    reason,
                    "cannot upgrade secret; it stays in storage but is not served"
                );
                continue;
            }
            let mut secret = store.secret(&path).await?;
            store.add_version(&mut secret, &Config::default(), data.to_vec(), now);
            storage.delete(&path);
            // A path of one-letter segments is 30 times as long once it is encrypted.
            bytes += data.len() + 30 * path.len();
            if STEP_BYTES_MAX < bytes {
                break;
            }
        }
    }
    info.started_time.get_or_insert(now);
    storage.put(&own_key(storage, UPGRADING), &info.encode_to_vec());
    Ok(())
}

/// The paths outside the engine's own folder.
async fn unconverted(storage: &dyn Storage, page: &Page) -> Result<Vec<String>, VaultError> {
    let own = &own_key(storage, "");
    page.scan(|folder, mut page| async move {
        page.limit = page.limit.saturating_add(1);
        match folder == *own {
            true => Ok(Vec::new()),
            false => storage.list_page(&folder, &page).await,
        }
    })
    .await
}
