//! Lists folders without holding up other requests.

mod decoded;

use std::sync::Arc;

use serde_json::Value;
use tokio::sync::Semaphore;

use super::{Call, MountStorage};
use crate::logical::{Page, Storage, page_response};
use crate::physical::Reader;
use crate::vault::{Response, VaultError};
pub(in crate::vault) use decoded::FolderCache;
pub(super) use decoded::list_decoded;

/// The names that a task reads before it lets others run.
const CHUNK: usize = 1024;

/// Long lists take turns, so that they occupy one worker thread.
static LONG_LISTS: Semaphore = Semaphore::const_new(1);

impl Call {
    /// The part of a list that the client asked for and may see.
    pub(in crate::vault) fn page(&self) -> &Page {
        &self.page
    }

    /// Responds with the requested page of the keys below the storage path `prefix`.
    pub(in crate::vault) async fn list_stored(&self, prefix: &str) -> Result<Response, VaultError> {
        let storage = MountStorage::new(Arc::clone(&self.session), String::new());
        let names = storage.list_page(prefix, &self.page).await?;
        page_response(&*storage, prefix, names).await
    }
}

pub(super) async fn list_page(
    reader: &dyn Reader,
    prefix: &str,
    page: &Page,
) -> Result<Vec<String>, VaultError> {
    // A scan of many small folders never waits otherwise.
    tokio::task::consume_budget().await;
    let (mut names, mut turn) = (Vec::new(), None);
    let mut next = Page {
        limit: page.limit.min(CHUNK),
        ..page.clone()
    };
    loop {
        let mut chunk = reader.list_from(prefix, &next.from, next.limit).await?;
        let is_complete = chunk.len() != next.limit;
        names.append(&mut chunk);
        match names.last() {
            Some(last) if !is_complete && names.len() < page.limit => {
                next = Page::after(last, CHUNK)
            }
            _ => break,
        }
        if turn.is_none() {
            turn = LONG_LISTS.acquire().await.ok();
        }
        tokio::task::yield_now().await;
    }
    names.truncate(page.limit);
    Ok(names)
}

/// Cuts a list response down to `page`, for the handlers that return every name.
pub(super) fn take_page(response: &mut Response, page: &Page) {
    let Some(data) = response.data.as_mut() else {
        return;
    };
    let mut dropped = Vec::new();
    // Policies are listed under two names.
    for field in ["keys", "policies"] {
        if let Some(Value::Array(names)) = data.get_mut(field) {
            if !page.from.is_empty() {
                let is_before =
                    |name: &mut Value| name.as_str().is_some_and(|name| *name < *page.from);
                dropped.extend(names.extract_if(.., is_before));
            }
            dropped.extend(names.drain(page.limit.min(names.len())..));
        }
    }
    if let Some(Value::Object(details)) = data.get_mut("key_info") {
        for name in dropped.iter().filter_map(Value::as_str) {
            details.remove(name);
        }
    }
}
