//! Schedules the periodic work of every mount's backend.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::{MountTable, Steps, StoredMount};
use crate::logical::Periodic;
use crate::vault::storage::Storage;
use crate::vault::tasks::{Tasks, Wake, When};
use crate::vault::{Result, lock};

const POLL: Duration = Duration::from_secs(1);

pub(crate) struct Scheduler {
    storage: Arc<Storage>,
    /// The work whose next round is due early.
    wanted: Mutex<BTreeSet<WorkId>>,
    signal: Arc<Notify>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// A mount's UUID, and a position in its backend's list of periodic work.
type WorkId = (String, usize);

/// The last round of each work.
type Rounds = HashMap<WorkId, Round>;

/// Dropping it ends its task.
struct Round {
    task: AbortOnDropHandle<()>,
    begun: Instant,
    /// Each write of the round requires that the mount is still stored like this.
    mount: Arc<StoredMount>,
}

impl Round {
    /// Once a mount is tuned, moved or converted, every write of an earlier round conflicts.
    fn can_write_to(&self, mount: &StoredMount) -> bool {
        self.mount.storage_path == mount.storage_path && self.mount.stored == mount.stored
    }
}

fn work_of(mount: &StoredMount) -> impl Iterator<Item = (WorkId, &'static Periodic)> {
    let all = mount.entry.backend().map_or(&[][..], |it| it.periodic());
    let id = |index| (mount.entry.uuid().to_owned(), index);
    (0..).map(id).zip(all)
}

impl Scheduler {
    pub(crate) fn new(storage: &Arc<Storage>) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            wanted: Mutex::default(),
            signal: Arc::default(),
            turn: Arc::default(),
        })
    }

    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let wake = Wake::OnSignal(Arc::clone(&self.signal), POLL);
        let task = ("periodic work of mounts", When::ServingClients, wake);
        tasks.spawn(task, self, |scheduler, rounds| {
            Box::pin(scheduler.start_due(rounds))
        });
    }

    pub(crate) fn hasten(&self, mount: &StoredMount) {
        lock(&self.wanted).extend(work_of(mount).map(|(id, _)| id));
        self.signal.notify_one();
    }

    async fn start_due(&self, rounds: &mut Rounds) -> Result<()> {
        let table = MountTable::read(&self.storage.local_session().await?).await?;
        let mut before = std::mem::take(rounds);
        for mount in table.all().filter(|mount| !mount.entry.is_tainted()) {
            for (id, work) in work_of(mount) {
                let last = before.remove(&id).filter(|round| {
                    if round.task.is_finished() {
                        !lock(&self.wanted).remove(&id) && round.begun.elapsed() < work.interval
                    } else {
                        round.can_write_to(mount)
                    }
                });
                rounds.insert(id, last.unwrap_or_else(|| self.begin(mount, work)));
            }
        }
        Ok(())
    }

    fn begin(&self, mount: &Arc<StoredMount>, work: &Periodic) -> Round {
        let (storage, turn) = (Arc::clone(&self.storage), Arc::clone(&self.turn));
        let (own, first) = (Arc::clone(mount), (work.start)());
        let task = tokio::spawn(async move {
            if let Err(error) = Steps::new(&storage, &own).in_turn(&turn).run(first).await {
                let mount = own.entry.api_path();
                tracing::warn!(mount, %error, "the periodic work of a mount failed; will retry");
            }
        });
        Round {
            task: AbortOnDropHandle::new(task),
            begun: Instant::now(),
            mount: Arc::clone(mount),
        }
    }
}
