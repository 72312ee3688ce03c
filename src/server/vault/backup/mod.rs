//! Saving and restoring snapshots, scheduled snapshots, and the loaded snapshot.

mod archived;
pub(super) mod auto_snapshots;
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
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use crate::physical::parts::Lifecycle;
use crate::vault::events::{Event, Subscriber};
use crate::vault::replication::Replication;
use crate::vault::seal::Seal;
use crate::vault::storage::{Session, Storage};
use crate::vault::system::unsupported;
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{Result, lock};
use auto_snapshots::Archiving;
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
    archiving: Archiving,
    /// The term in which this node has checked that the cluster is no copy.
    branch_term: tokio::sync::Mutex<Option<u64>>,
    /// A schedule lists snapshots from before this branch.
    has_inherited: AtomicBool,
    /// When a client last saved a snapshot from this node, in seconds since 1970.
    last_save: AtomicU64,
    /// The time and URL of the last automatic load.
    last_autoload: Mutex<Option<(Instant, String)>>,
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
            *lock(&self.last_autoload) = None;
        }
        if matches!(
            event,
            Event::Sealed | Event::SteppedDown | Event::DrRoleChanged
        ) {
            self.archiving.clear();
            self.archiving.inventories.expire();
            self.has_inherited.store(false, Ordering::Relaxed);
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
            scratch,
            loaded_snapshot: SnapshotSlot::default(),
            archiving: Archiving::default(),
            branch_term: tokio::sync::Mutex::default(),
            has_inherited: AtomicBool::new(false),
            last_save: AtomicU64::new(0),
            last_autoload: Mutex::default(),
            is_report_due: AtomicBool::new(false),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let task = ("snapshot schedules", When::Active, Wake::Every(2 * TICK));
        tasks.spawn(task, self, |backups, ()| {
            Box::pin(backups.follow_schedules())
        });
        let task = ("branch of backups", When::Active, Wake::OnLeadership);
        tasks.spawn(task, self, |backups, ()| Box::pin(backups.follow_branch()));
        let task = ("destination check", When::ServingClients, Wake::Every(TICK));
        tasks.spawn(task, self, |backups, ()| {
            Box::pin(backups.check_destination())
        });
        let task = ("change archiver", When::ServingClients, Wake::OnLeadership);
        tasks.spawn(task, self, |backups, archiver| {
            Box::pin(backups.archive_changes(archiver))
        });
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

    /// The data of the loaded snapshot `id`.
    pub(super) fn loaded(&self, id: &str) -> Result<Arc<Session>> {
        self.loaded_snapshot.ready(id)
    }
}
