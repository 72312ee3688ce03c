//! What applies to every request: audit devices, rate-limit quotas and CORS.
//!
//! Every change to them also rewrites `core/audit`, so one lookup in a request's own
//! view validates the cached copy of all three.

pub(super) mod audit;
pub(super) mod cors;
pub(super) mod quotas;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use serde::de::DeserializeOwned;

use super::pipeline::{Call, Route};
use super::storage::{AUDIT, Batch, Session, malformed};
use super::{Response, Settings, Vault, VaultError};
use crate::types::StoredValue;

/// The controls in one view of storage.
pub(super) struct Controls {
    fence: Option<StoredValue>,
    restore_epoch: u64,
    applied_index: u64,
    settings: Arc<Settings>,
    pub(super) audit: audit::Broker,
    pub(super) quotas: quotas::Quotas,
    cors: cors::Cors,
}

#[derive(Default)]
pub(super) struct ControlCache {
    pub(super) newest: ArcSwapOption<Controls>,
    loading: tokio::sync::Mutex<()>,
}

pub(super) fn routes() -> Vec<Route> {
    [
        audit::routes(),
        audit::header_routes(),
        quotas::routes(),
        cors::routes(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

impl Vault {
    pub(super) async fn controls(&self, session: &Session) -> Result<Arc<Controls>, VaultError> {
        let fence = session.stored(AUDIT).await?;
        match self.cached_controls(session, &fence) {
            Some(held) => Ok(held),
            None => Box::pin(self.load_controls(session, fence)).await,
        }
    }

    fn cached_controls(
        &self,
        session: &Session,
        fence: &Option<StoredValue>,
    ) -> Option<Arc<Controls>> {
        self.controls.newest.load_full().filter(|held| {
            held.fence == *fence
                && session.accepts_epoch(held.restore_epoch)
                && Arc::ptr_eq(&held.settings, &self.settings.load())
        })
    }

    async fn load_controls(
        &self,
        session: &Session,
        fence: Option<StoredValue>,
    ) -> Result<Arc<Controls>, VaultError> {
        let _turn = self.controls.loading.lock().await;
        if let Some(held) = self.cached_controls(session, &fence) {
            return Ok(held);
        }
        let (held, settings) = (self.controls.newest.load_full(), self.settings());
        // A reload of the configuration reopens every device.
        let open = held
            .as_ref()
            .filter(|held| Arc::ptr_eq(&held.settings, &settings))
            .map(|held| &held.audit);
        let counted = held.as_ref().map(|held| &held.quotas);
        let loaded = Arc::new(Controls {
            fence,
            restore_epoch: session.reader.restore_epoch(),
            applied_index: session.reader.applied_index(),
            audit: audit::Broker::load(session, &settings.audit, open).await?,
            quotas: quotas::Quotas::load(session, counted).await?,
            cors: read(session, cors::CONFIG).await?.unwrap_or_default(),
            settings,
        });
        if held.is_none_or(|held| {
            held.applied_index <= loaded.applied_index || held.restore_epoch != loaded.restore_epoch
        }) {
            self.controls.newest.store(Some(Arc::clone(&loaded)));
        }
        Ok(loaded)
    }
}

async fn read<T: DeserializeOwned>(session: &Session, path: &str) -> Result<Option<T>, VaultError> {
    let json = session.decompressed(path).await?;
    json.map(|json| serde_json::from_slice(&json).map_err(|_| malformed(path)))
        .transpose()
}

fn put(batch: &mut Batch<'_>, path: &str, value: &serde_json::Value) {
    batch.put(path, value.to_string().as_bytes());
}

/// Makes `batch` invalidate every node's cache, and conflict with every other change.
async fn fence(session: &Session, batch: &mut Batch<'_>) -> Result<(), VaultError> {
    batch.expect(AUDIT, session.stored(AUDIT).await?.as_deref());
    match session.value(AUDIT).await? {
        Some(table) => batch.put(AUDIT, &table),
        None => batch.put(AUDIT, br#"{"type":"audit","entries":null}"#),
    }
    Ok(())
}

/// Commits a change to the controls; `None` asks for a retry.
async fn change(
    call: &Call,
    write: impl FnOnce(&mut Batch<'_>),
) -> Result<Option<Response>, VaultError> {
    let mut batch = call.session.batch();
    fence(&call.session, &mut batch).await?;
    write(&mut batch);
    call.vault.finish(batch, Response::default()).await
}
