//! Opens views. Each is one transaction, whose fence and keys are checked before anything else.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use holdfast_node::lock::Lock;
use tokio::sync::OnceCell;

use super::SharedStorage;
use super::database::Survey;
use super::history::DatabaseHistory;
use super::record::Record;
use crate::physical::parts::Pending;
use crate::physical::{PhysicalError, Reader};
use crate::types::StoredValue;

/// After the database failed, local views fail at once for this long, so that status requests do
/// not each wait for a timeout.
const SPARED_FOR: Duration = Duration::from_secs(1);

type Opened = Result<Arc<dyn Reader>, PhysicalError>;

pub(super) struct Views {
    storage: Arc<dyn SharedStorage>,
    history: Arc<DatabaseHistory>,
    failed: Mutex<Option<(Instant, PhysicalError)>>,
    /// The last `Fence::epoch` that this node saw.
    epoch: AtomicU64,
}

impl Views {
    pub(super) fn new(storage: Arc<dyn SharedStorage>, history: Arc<DatabaseHistory>) -> Self {
        Self {
            storage,
            history,
            failed: Mutex::default(),
            epoch: AtomicU64::default(),
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Records the epoch that a read found, unless another read has replaced `before`, the
    /// epoch known when this one began.
    pub(super) fn note_epoch(&self, before: u64, found: u64) {
        let order = Ordering::Relaxed;
        let _ = self.epoch.compare_exchange(before, found, order, order);
    }

    /// A view with every acknowledged write. `is_first` is as in `Physical::first_view`.
    pub(super) async fn confirmed(&self, is_first: bool) -> Opened {
        let record = self.history.confirmed().await?;
        self.open(&record, is_first).await
    }

    /// A view that asks no quorum. While the cluster waits for an operator it shows the state that
    /// was rolled back, in which the operator's token is checked.
    pub(super) async fn local(&self, is_first: bool) -> Opened {
        if let Some((at, error)) = &*self.failed.locked()
            && at.elapsed() < SPARED_FOR
        {
            return Err(error.clone());
        }
        let mut record = self.history.local().await?;
        if record.stopped_at.is_some() {
            record.mark = Default::default();
        }
        self.open(&record, is_first).await
    }

    async fn open(&self, record: &Record, is_first: bool) -> Opened {
        let (before, begun) = (self.epoch(), Instant::now());
        self.history.prepare_view(record);
        let view = match is_first {
            true => self.storage.first_view().await,
            false => self.storage.picture().await,
        };
        let was_slow = SPARED_FOR < begun.elapsed();
        let error = view.as_ref().err().filter(|_| was_slow);
        *self.failed.locked() = error.map(|it| (Instant::now(), it.clone()));
        let view = view?;
        let found = Survey::of_view(&*view).await?;
        self.history.require_keys(record, &found)?;
        self.history.require_mark(record, &found)?;
        self.note_epoch(before, view.restore_epoch());
        Ok(view)
    }
}

/// A local view that begins with its first read, because `Physical::local` cannot wait. It holds a
/// connection from then on, so a caller drops it before it waits for another view.
pub(super) struct DeferredView {
    views: Arc<Views>,
    view: OnceCell<Opened>,
}

impl DeferredView {
    pub(super) fn new(views: &Arc<Views>) -> Self {
        Self {
            views: Arc::clone(views),
            view: OnceCell::new(),
        }
    }

    async fn view(&self) -> Opened {
        let opened = self.view.get_or_init(|| self.views.local(false));
        opened.await.clone()
    }
}

impl Reader for DeferredView {
    fn value<'a>(&'a self, key: &'a str) -> Pending<'a, Option<StoredValue>> {
        Box::pin(async move { self.view().await?.value(key).await })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Pending<'a, Vec<String>> {
        Box::pin(async move { self.view().await?.list(prefix).await })
    }

    fn restore_epoch(&self) -> u64 {
        match self.view.get() {
            Some(Ok(view)) => view.restore_epoch(),
            _ => self.views.epoch(),
        }
    }

    fn applied_index(&self) -> u64 {
        0
    }
}
