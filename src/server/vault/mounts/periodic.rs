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
    /// The UUIDs of the mounts whose next round is due early.
    wanted: Mutex<BTreeSet<String>>,
    signal: Arc<Notify>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The last round of each mount, by UUID, and when it began.
type Rounds = HashMap<String, (AbortOnDropHandle<()>, Instant)>;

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
        lock(&self.wanted).insert(mount.entry.uuid().to_owned());
        self.signal.notify_one();
    }

    async fn start_due(&self, rounds: &mut Rounds) -> Result<()> {
        let table = MountTable::read(&self.storage.local_session().await?).await?;
        let mut before = std::mem::take(rounds);
        for mount in table.all().filter(|mount| !mount.entry.is_tainted()) {
            let Some(periodic) = mount.entry.backend().and_then(|it| it.periodic()) else {
                continue;
            };
            let uuid = mount.entry.uuid();
            let last = before.remove_entry(uuid).filter(|(_, (round, begun))| {
                !round.is_finished()
                    || (!lock(&self.wanted).remove(uuid) && begun.elapsed() < periodic.interval)
            });
            let (uuid, round) =
                last.unwrap_or_else(|| (uuid.to_owned(), self.begin(mount, periodic)));
            rounds.insert(uuid, round);
        }
        Ok(())
    }

    fn begin(&self, mount: &Arc<StoredMount>, work: &Periodic) -> (AbortOnDropHandle<()>, Instant) {
        let (storage, turn) = (Arc::clone(&self.storage), Arc::clone(&self.turn));
        let (mount, first) = (Arc::clone(mount), (work.start)());
        let round = tokio::spawn(async move {
            if let Err(error) = Steps::new(&storage, &mount).in_turn(&turn).run(first).await {
                let mount = mount.entry.api_path();
                tracing::warn!(mount, %error, "the periodic work of a mount failed; will retry");
            }
        });
        (AbortOnDropHandle::new(round), Instant::now())
    }
}
