//! What applies to every request: audit devices, quotas and CORS.
//!
//! Every change to them also rewrites `core/audit`, so one lookup in a request's own
//! view validates the cached copy of all three.

pub(crate) mod audit;
pub(crate) mod cors;
pub(crate) mod quotas;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use crate::physical::Problem;
use crate::types::StoredValue;
use crate::vault::events::{Event, Subscriber};
use crate::vault::storage::{AUDIT, Batch, Session, Storage, Validated, malformed};
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{Response, Result, Settings, call};
use quotas::lease_count::LeaseQuotas;

type Call = call::Call<Arc<Controls>>;
type Route = crate::logical::Route<Call>;

const AUDIT_FAILING: &str = "no audit device accepted the last record, so requests fail: repair a \
                             device. The log has the reason";

/// The controls in one view of storage.
pub(crate) struct Loaded {
    fence: Option<StoredValue>,
    restore_epoch: u64,
    applied_index: u64,
    validated: Validated,
    settings: Arc<Settings>,
    pub(crate) audit: audit::Broker,
    is_audit_required: bool,
    pub(crate) quotas: quotas::Quotas,
    pub(crate) lease_quotas: Arc<LeaseQuotas>,
    cors: cors::Cors,
}

/// The cached controls, with their open audit devices and rate-limit counters.
pub(crate) struct Controls {
    storage: Arc<Storage>,
    newest: ArcSwapOption<Loaded>,
    loading: tokio::sync::Mutex<()>,
    is_outdated: Arc<Notify>,
    is_marker_outdated: Arc<Notify>,
}

impl Call {
    async fn controls(&self) -> Result<Arc<Loaded>> {
        self.owner.of(&self.session).await
    }
}

impl Subscriber for Controls {
    fn on_event(&self, event: Event) {
        match event {
            Event::Sealed => self.newest.store(None),
            // Reloading replaces the keys, and keeps the counters of unchanged quotas.
            Event::StateReplaced => self.is_outdated.notify_one(),
            Event::BecameActive => self.is_marker_outdated.notify_one(),
            _ => {}
        }
    }
}

pub(crate) fn routes() -> Vec<Route> {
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

impl Controls {
    pub(crate) fn new(storage: &Arc<Storage>) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            newest: ArcSwapOption::empty(),
            loading: tokio::sync::Mutex::default(),
            is_outdated: Arc::default(),
            is_marker_outdated: Arc::default(),
        })
    }

    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let wake = Wake::OnSignal(Arc::clone(&self.is_outdated), 10 * TICK);
        tasks.spawn(
            ("request controls", When::Unsealed, wake),
            self,
            |controls, ()| Box::pin(controls.follow_replacement()),
        );
        let wake = Wake::OnSignal(Arc::clone(&self.is_marker_outdated), TICK);
        let task = ("audit coverage", When::ServingClients, wake);
        tasks.spawn(task, self, |controls, checked| {
            Box::pin(controls.update_marker(checked))
        });
    }

    async fn follow_replacement(&self) -> Result<()> {
        let epoch = self.storage.backend().local().restore_epoch();
        if self.cached_satisfy(|held| held.restore_epoch != epoch) {
            self.of(&self.storage.session().await?).await?;
        }
        Ok(())
    }

    fn cached_satisfy(&self, test: impl FnOnce(&Loaded) -> bool) -> bool {
        self.newest.load().as_deref().is_some_and(test)
    }

    /// Whether there is a device or a quota, as far as this node knows without reading storage.
    pub(crate) fn apply(&self) -> bool {
        self.cached_satisfy(|held| held.audit.is_enabled() || !held.quotas.is_empty())
            || !self.storage.settings().audit.devices.is_empty()
    }

    /// Not an outage: only a request can find out that a device works again.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let is_failing = self.cached_satisfy(|held| held.audit.is_failing());
        is_failing.then(|| Problem::warning(AUDIT_FAILING))
    }

    /// The controls in the view of `session`.
    pub(crate) async fn of(&self, session: &Session) -> Result<Arc<Loaded>> {
        if let Some(held) = self
            .newest()
            .filter(|it| it.validated.covers(&*session.reader))
        {
            return Ok(held);
        }
        let fence = session.stored(AUDIT).await?;
        match self.cached(session, &fence) {
            Some(held) => Ok(held),
            None => Box::pin(self.load(session, fence)).await,
        }
    }

    /// The controls that this node loaded last, for a request that has no view.
    pub(crate) fn last(&self) -> Option<Arc<Loaded>> {
        self.newest.load_full()
    }

    /// The cached controls, unless the configuration was reloaded since.
    fn newest(&self) -> Option<Arc<Loaded>> {
        let newest = self.newest.load_full();
        newest.filter(|held| Arc::ptr_eq(&held.settings, &self.storage.settings()))
    }

    fn cached(&self, session: &Session, fence: &Option<StoredValue>) -> Option<Arc<Loaded>> {
        self.newest().filter(|held| {
            let is_current =
                held.fence == *fence && held.restore_epoch == session.reader.restore_epoch();
            held.validated.record(&*session.reader, is_current)
        })
    }

    async fn load(&self, session: &Session, fence: Option<StoredValue>) -> Result<Arc<Loaded>> {
        let _turn = self.loading.lock().await;
        if let Some(held) = self.cached(session, &fence) {
            return Ok(held);
        }
        let (held, settings) = (self.newest.load_full(), self.storage.settings());
        // A reload of the configuration reopens every device.
        let open = held
            .as_ref()
            .filter(|held| Arc::ptr_eq(&held.settings, &settings))
            .map(|held| &held.audit);
        let counted = held.as_ref().map(|held| &held.quotas);
        let loaded = Arc::new(Loaded {
            fence,
            validated: Validated::default(),
            restore_epoch: session.reader.restore_epoch(),
            applied_index: session.reader.applied_index(),
            audit: audit::Broker::load(session, &settings.audit, open).await?,
            is_audit_required: session.stored(audit::coverage::MARKER).await?.is_some(),
            quotas: quotas::Quotas::load(session, counted).await?,
            lease_quotas: Arc::new(LeaseQuotas::load(session).await?),
            cors: read(session, cors::CONFIG).await?.unwrap_or_default(),
            settings,
        });
        if held.is_none_or(|held| {
            held.applied_index <= loaded.applied_index || held.restore_epoch != loaded.restore_epoch
        }) {
            self.newest.store(Some(Arc::clone(&loaded)));
        }
        // The node may have sealed during the load.
        if self.storage.is_sealed() {
            self.newest.store(None);
        }
        Ok(loaded)
    }
}

async fn read<T: DeserializeOwned>(session: &Session, path: &str) -> Result<Option<T>> {
    let json = session.decompressed(path).await?;
    json.map(|json| serde_json::from_slice(&json).map_err(|_| malformed(path)))
        .transpose()
}

fn put(batch: &mut Batch<'_>, path: &str, value: &serde_json::Value) {
    batch.put(path, value.to_string().as_bytes());
}

/// Makes `batch` invalidate every node's cache, and conflict with every other change.
async fn fence(session: &Session, batch: &mut Batch<'_>) -> Result<()> {
    batch.expect(AUDIT, session.stored(AUDIT).await?.as_deref());
    match session.value(AUDIT).await? {
        Some(table) => batch.put(AUDIT, &table),
        None => batch.put(AUDIT, br#"{"type":"audit","entries":null}"#),
    }
    Ok(())
}

/// Commits a change to the controls; `None` asks for a retry.
async fn change<O>(
    call: &call::Call<O>,
    write: impl FnOnce(&mut Batch<'_>),
) -> Result<Option<Response>> {
    let mut batch = call.session.batch();
    fence(&call.session, &mut batch).await?;
    write(&mut batch);
    call.storage.finish(batch, Response::default()).await
}
