//! What `sys/health` and the metrics say about a cluster's means of recovery.

use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;

use super::Backups;
use crate::clock;
use crate::physical::Problem;
use crate::physical::measure::Metric;
use crate::vault::auto_seal::emergency::EMERGENCY_KEY;
use crate::vault::storage::outside::{LAPSED_EMERGENCY_UNSEAL, LAPSED_SCHEDULE, SCHEDULES};

const NO_SCHEDULE: &str = "this cluster takes no scheduled snapshots, because a restore, import or \
     DR promotion ended the schedule that protected its data: write one to \
     sys/storage/raft/snapshot-auto/config/NAME, or delete any name there to do without";
const NO_EMERGENCY_UNSEAL: &str = "a restore, import or DR replication ended emergency unseal, so \
     recovery keys cannot open this cluster without its seal: write enabled=true or false to \
     sys/config/emergency-unseal";
const INHERITED: &str = "this cluster may be a copy, so its retention leaves the earlier backups \
     alone: if the original is gone, write to sys/storage/raft/snapshot-auto/adopt/NAME. Otherwise \
     put the copy in drill mode";

impl Backups {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let storage = &self.storage;
        // The operator can change these settings only on a cluster that serves clients for good.
        let is_in_use = !storage.is_sealed()
            && !storage.dr_role().is_secondary()
            && storage.drill_problem().is_none();
        let has_none = || {
            let names = self.backend.local().list(SCHEDULES).now_or_never();
            matches!(names, Some(Ok(names)) if names.is_empty())
        };
        let found = [
            (storage.has_mark(LAPSED_SCHEDULE) && has_none(), NO_SCHEDULE),
            (
                storage.has_mark(LAPSED_EMERGENCY_UNSEAL) && !storage.has_mark(EMERGENCY_KEY),
                NO_EMERGENCY_UNSEAL,
            ),
            (
                self.schedules.has_inherited.load(Ordering::Relaxed),
                INHERITED,
            ),
        ];
        let found = found.into_iter().filter(|(holds, _)| is_in_use && *holds);
        found
            .map(|(_, text)| Problem::warning(text))
            .chain(self.schedules.lag_problem())
            .collect()
    }

    pub(super) fn note_save(&self) {
        let now = clock::now().duration_since(std::time::UNIX_EPOCH);
        (self.last_save).store(now.unwrap_or_default().as_secs(), Ordering::Relaxed);
    }

    /// `None` until a client has saved a snapshot from this process.
    pub(crate) fn last_save_metric(&self) -> Option<Metric> {
        let about =
            "Unix time at which a client last requested a snapshot from this node, in seconds.";
        let seconds = Some(self.last_save.load(Ordering::Relaxed)).filter(|it| 0 < *it)?;
        Some(Metric::gauge(
            "holdfast.snapshot.last_save_time",
            about,
            seconds as f64,
        ))
    }
}
