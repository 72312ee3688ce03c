//! Saving and restoring snapshots, scheduled snapshots, and the loaded snapshot.

mod archived;
mod audit_devices;
pub(super) mod auto_snapshots;
mod credentials;
pub(super) mod damage;
pub(super) mod drill;
pub(super) mod due_times;
mod external;
mod founding;
mod health;
mod kept_keys;
pub(super) mod loaded_snapshot;
mod overlay;
mod proof;
mod restore;
mod rollback;
mod scratch;
mod snapshots;
pub(super) mod status;
mod survey;
mod variants;
pub(super) mod verification;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crate::physical::measure::Metric;
use crate::physical::parts::Lifecycle;
use crate::vault::Result;
use crate::vault::events::{Event, Subscriber};
use crate::vault::replication::Replication;
use crate::vault::seal::Seal;
use crate::vault::storage::{Session, Storage};
use crate::vault::system::unsupported;
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use auto_snapshots::{Autoload, Schedules};
pub use auto_snapshots::{Point, Rebuilt, rebuild_snapshot};
use loaded_snapshot::SnapshotSlot;
pub use proof::Proof;
pub use restore::AcceptedSnapshot;
pub use scratch::{Scratch, ScratchError};
pub use snapshots::{PreparedSnapshot, SnapshotSource};
pub use survey::{Survey, survey_snapshot};
pub use variants::SnapshotVariant;

pub(super) type Call = crate::vault::call::Call<Arc<Backups>>;
pub(super) type Route = crate::logical::Route<Call>;

pub(super) struct Backups {
    this: Weak<Self>,
    storage: Arc<Storage>,
    backend: Arc<dyn Lifecycle>,
    seal: Arc<Seal>,
    replication: Arc<Replication>,
    scratch: Arc<Scratch>,
    loaded_snapshot: SnapshotSlot,
    schedules: Arc<Schedules>,
    autoload: Autoload,
    /// When a client last saved a snapshot from this node, in seconds since 1970.
    last_save: AtomicU64,
    /// The log does not list this state's unsupported features yet.
    is_report_due: AtomicBool,
}

impl Subscriber for Backups {
    fn on_event(&self, event: Event) {
        if matches!(event, Event::Unsealed | Event::StateReplaced) {
            self.is_report_due.store(true, Ordering::SeqCst);
        }
        if matches!(
            event,
            Event::Sealed | Event::SteppedDown | Event::StateReplaced
        ) {
            self.loaded_snapshot.clear();
            self.autoload.clear();
        }
        if matches!(
            event,
            Event::Sealed | Event::SteppedDown | Event::DrRoleChanged
        ) {
            self.schedules.clear();
        }
    }
}

impl Backups {
    pub(super) fn new(
        storage: &Arc<Storage>,
        seal: &Arc<Seal>,
        replication: &Arc<Replication>,
        scratch: Arc<Scratch>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            storage: Arc::clone(storage),
            backend: Arc::clone(storage.backend()),
            seal: Arc::clone(seal),
            replication: Arc::clone(replication),
            schedules: Arc::new(Schedules::new(storage, seal, &scratch)),
            scratch,
            loaded_snapshot: SnapshotSlot::default(),
            autoload: Autoload::default(),
            last_save: AtomicU64::new(0),
            is_report_due: AtomicBool::new(false),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let task = ("snapshot schedules", When::Active, Wake::Every(2 * TICK));
        tasks.spawn(task, self, |backups, ()| {
            Box::pin(async {
                let taken = backups.schedules.take_due().await;
                backups.autoload.load_newest(backups).await;
                taken
            })
        });
        self.schedules.start(tasks);
        let task = ("loaded snapshot", When::Active, Wake::Every(TICK));
        tasks.spawn(task, self, |backups, ()| {
            backups.loaded_snapshot.tend(&backups.scratch);
            Box::pin(async { Ok(()) })
        });
        let task = ("unsupported features", When::Unsealed, Wake::Every(TICK));
        tasks.spawn(task, self, |backups, ()| Box::pin(backups.report_if_due()));
    }

    async fn report_if_due(&self) -> Result<()> {
        if !self.is_report_due.swap(false, Ordering::SeqCst) {
            return Ok(());
        }
        let logged = async { unsupported::log(&self.storage.session().await?).await };
        logged
            .await
            .inspect_err(|_| self.is_report_due.store(true, Ordering::SeqCst))
    }

    pub(super) async fn auto_snapshot_metrics(&self, session: &Session) -> Vec<Metric> {
        self.schedules.metrics(session).await
    }

    /// The data of the loaded snapshot `id`.
    pub(super) fn loaded(&self, id: &str) -> Result<Arc<Session>> {
        self.loaded_snapshot.ready(id)
    }
}
