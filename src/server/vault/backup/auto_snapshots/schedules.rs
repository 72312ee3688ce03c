//! The active node's state for taking scheduled snapshots and archiving changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::continuous::Archiving;
use crate::physical::parts::Lifecycle;
use crate::vault::Scratch;
use crate::vault::seal::Seal;
use crate::vault::storage::Storage;
use crate::vault::tasks::{TICK, Tasks, Wake, When};

pub(in crate::vault::backup) struct Schedules {
    pub(super) storage: Arc<Storage>,
    pub(super) backend: Arc<dyn Lifecycle>,
    pub(super) seal: Arc<Seal>,
    pub(super) scratch: Arc<Scratch>,
    pub(super) archiving: Archiving,
    /// The term in which this node has checked that the cluster is no copy.
    pub(super) branch_term: tokio::sync::Mutex<Option<u64>>,
    /// A schedule lists snapshots from before this branch.
    pub(in crate::vault::backup) has_inherited: AtomicBool,
}

impl Schedules {
    pub(crate) fn new(storage: &Arc<Storage>, seal: &Arc<Seal>, scratch: &Arc<Scratch>) -> Self {
        Self {
            storage: Arc::clone(storage),
            backend: Arc::clone(storage.backend()),
            seal: Arc::clone(seal),
            scratch: Arc::clone(scratch),
            archiving: Archiving::default(),
            branch_term: tokio::sync::Mutex::default(),
            has_inherited: AtomicBool::new(false),
        }
    }

    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let task = ("branch of backups", When::Active, Wake::OnLeadership);
        tasks.spawn(task, self, |it, ()| Box::pin(it.follow_branch()));
        let task = ("destination check", When::ServingClients, Wake::Every(TICK));
        tasks.spawn(task, self, |it, ()| Box::pin(it.check_destination()));
        let task = ("change archiver", When::ServingClients, Wake::OnLeadership);
        tasks.spawn(task, self, |it, archiver| {
            Box::pin(it.archive_changes(archiver))
        });
    }

    /// Forgets what this node knew while it ran the schedules.
    pub(crate) fn clear(&self) {
        self.archiving.clear();
        self.archiving.inventories.expire();
        self.has_inherited.store(false, Ordering::Relaxed);
    }
}
