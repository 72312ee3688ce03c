//! Invariants 8 and 9 across the clusters that share a destination: every schedule continues,
//! and no cluster's history takes the place of another's.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};

use super::snapshots::Snapshots;
use super::windows::Archive;
use crate::run::operator::model::{Cluster, Id, Model};
use crate::run::operator::moment;
use crate::run::operator::runbook::{ARCHIVE, Operator, PLAIN, Schedule};
use crate::run::operator::step::{Action, CLUSTERS, Step};
use crate::run::operator::violation::Invariant;

/// Four times the interval between batches.
const LAG_SECONDS_MAX: u64 = 8;

/// What the clusters of a walk have written to the destination, including those that are lost.
#[derive(Default)]
pub struct Backups {
    snapshots: Snapshots,
    /// By incarnation.
    archives: BTreeMap<Id, Archive>,
    /// The incarnations whose files another cluster may have taken over.
    adopted: BTreeSet<Id>,
    /// Who has adopted files in the last step. They count against its `retain`.
    adopter: Option<Id>,
}

impl Backups {
    /// Gives up what an accepted step may take away.
    pub fn excuse(&mut self, model: &Model, action: &Action) {
        let own = model.clusters[action.cluster].incarnation;
        self.archives.entry(own).or_default().excuse(action.step);
        match action.step {
            Step::Adopt => {
                (self.adopted).extend(self.archives.keys().filter(|&&id| id != own));
                self.adopter = Some(own);
            }
            Step::Pass if action.words[0].ends_with('d') => {
                self.archives.values_mut().for_each(Archive::let_expire);
            }
            Step::DisturbDestination => {
                self.snapshots.forget(|_| true);
                self.archives.values_mut().for_each(Archive::forget_files);
            }
            _ => {}
        }
    }

    pub async fn check(&mut self, operator: &Operator<'_>) -> anyhow::Result<()> {
        let adopter = self.adopter.take();
        self.snapshots
            .forget(|id| self.adopted.contains(&id) || Some(id) == adopter);
        for id in &self.adopted {
            self.archives.entry(*id).and_modify(Archive::forget_files);
        }
        self.snapshots.check(operator)?;
        self.snapshots.forget(|id| Some(id) == adopter);
        let mut archiving = Vec::new();
        for (at, cluster) in operator.model.clusters.iter().enumerate() {
            if cluster.serves_clients() {
                self.mark(operator, at);
            }
            if !takes_snapshots(cluster) {
                continue;
            }
            let claim = match self.snapshots.shares_space(cluster.incarnation) {
                true => "snapshots stop in a folder that another cluster has used",
                false => "snapshots stop in a folder of the documented size",
            };
            if let Some(schedule) = await_progress(operator, at, PLAIN, claim).await? {
                self.snapshots.note_listed(&schedule);
            }
            if let Some(schedule) = await_progress(operator, at, ARCHIVE, "archiving stops").await?
            {
                self.snapshots.note_listed(&schedule);
                let archive = self.archives.entry(cluster.incarnation).or_default();
                archive.check(operator, at, &schedule).await?;
                archiving.push(at);
            }
        }
        if self.archives.values().any(|it| !it.newest.is_empty()) {
            self.check_rebuild(operator, &archiving).await?;
        }
        Ok(())
    }

    fn mark(&mut self, operator: &Operator<'_>, at: usize) {
        let cluster = operator.cluster(at);
        let own = self.archives.entry(cluster.incarnation).or_default();
        let former = own.held();
        own.mark(&cluster.stored.data);
        // A cluster that has taken over all of another's history may discard from it.
        let acts =
            |id| (operator.model.clusters.iter()).any(|it| it.incarnation == id && it.acts());
        for (&id, archive) in &mut self.archives {
            if cluster.acts() && !acts(id) && archive.newest.is_subset(&former) {
                archive.newest = &archive.newest & &cluster.stored.data.writes;
            }
        }
    }

    /// `snapshot rebuild` returns a state with all that the clusters have archived, or else
    /// declines. With `-stream` it then returns the state of each cluster that is `archiving`.
    async fn check_rebuild(
        &self,
        operator: &Operator<'_>,
        archiving: &[usize],
    ) -> anyhow::Result<()> {
        if let Ok(writes) = operator.rebuild_newest(None).await {
            let Some((id, archive)) = self
                .archives
                .iter()
                .find(|(id, it)| !self.adopted.contains(id) && !it.newest.is_subset(&writes))
            else {
                return Ok(());
            };
            // Writes have unique numbers, so only a relative shares any.
            let claim = match archive.newest.is_disjoint(&writes) {
                true => "rebuild silently chooses an unrelated cluster's history",
                false => "rebuild silently chooses a copy's history",
            };
            let count = archive.newest.difference(&writes).count();
            let detail =
                format!("it lacks {count} writes that the cluster from step {id} archived");
            bail!(Invariant::Backups.broken(claim, detail));
        }
        for &at in archiving {
            let newest = &self.archives[&operator.cluster(at).incarnation].newest;
            let attempt = async || {
                let schedule = operator
                    .schedule(at, ARCHIVE)
                    .await?
                    .context("no schedule")?;
                if !newest.is_empty() && !schedule.is_backing_off() {
                    let writes = operator
                        .rebuild_newest(Some(&operator.stream(&schedule)?))
                        .await?;
                    ensure!(
                        newest.is_subset(&writes),
                        "it lacks writes of {}",
                        CLUSTERS[at]
                    );
                }
                Ok(())
            };
            let claim = "a cluster's newest state cannot be rebuilt";
            (Invariant::Windows.within(operator.machine.timeout, claim, attempt)).await?;
        }
        Ok(())
    }
}

/// A snapshot needs Raft, a write and the key service.
fn takes_snapshots(cluster: &Cluster) -> bool {
    let is_impaired = cluster.is_disk_full || cluster.lacks_key_service();
    cluster.acts() && cluster.table.is_none() && !is_impaired
}

/// Waits until a schedule has a recent snapshot and window, if the cluster has that schedule.
async fn await_progress(
    operator: &Operator<'_>,
    at: usize,
    name: &str,
    claim: &'static str,
) -> anyhow::Result<Option<Schedule>> {
    let attempt = async || {
        let Some(schedule) = operator.schedule(at, name).await? else {
            return Ok(None);
        };
        let (status, error) = (&schedule.status, &schedule.status["last_snapshot_error"]);
        if name == PLAIN && error != "" {
            // The state may have outgrown the folder.
            let bytes = schedule.config["local_max_space"].as_u64().unwrap_or(0);
            operator.resize_schedule(at, bytes).await?;
        }
        let last = moment::parse(&status["snapshot_start"]);
        let has_snapshot = error == "" && !moment::is_older(last, 3 * schedule.interval_seconds());
        let end = schedule.windows().last().map(|window| window.1);
        let has_window =
            name == PLAIN || end.is_some_and(|it| !moment::is_older(it, LAG_SECONDS_MAX));
        let detail = format!(
            "{} reports {error} and {}",
            CLUSTERS[at], status["continuous"]
        );
        ensure!(
            (has_snapshot && has_window) || schedule.is_backing_off(),
            detail
        );
        Ok(Some(schedule))
    };
    (Invariant::Backups.within(operator.machine.timeout, claim, attempt)).await
}
