//! Invariant 9 for snapshot files: each cluster's latest ones exist, even after it is lost, and a
//! passive cluster stores none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use anyhow::{bail, ensure};

use crate::run::operator::machine::File;
use crate::run::operator::model::Id;
use crate::run::operator::moment;
use crate::run::operator::runbook::{Operator, PLAIN, RETAIN, Schedule};
use crate::run::operator::step::CLUSTERS;
use crate::run::operator::violation::Invariant;

/// The log message that tells which cluster wrote a snapshot.
const STORED: &str = "automated snapshot stored";
/// How long a snapshot that is under way may take to arrive.
const UPLOAD: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Snapshots {
    /// The latest `retain` files of each incarnation, and of its plain or continuous schedule.
    latest: BTreeMap<(Id, bool), Vec<String>>,
    /// The files that a status has listed. A cluster may delete one that it never recorded.
    listed: BTreeSet<String>,
    /// From when each incarnation must store nothing; `None` while it may.
    passive_since: BTreeMap<Id, Option<SystemTime>>,
    /// How many snapshots each host has logged.
    counts: BTreeMap<String, usize>,
}

impl Snapshots {
    /// Gives up the files of the incarnations that `is_lost` selects.
    pub fn forget(&mut self, is_lost: impl Fn(Id) -> bool) {
        let lost = self.latest.iter_mut().filter(|(key, _)| is_lost(key.0));
        lost.for_each(|(_, files)| files.clear());
    }

    pub fn note_listed(&mut self, schedule: &Schedule) {
        self.listed.extend(schedule.snapshots().map(str::to_owned));
    }

    /// Whether another incarnation has stored snapshots of the plain schedule.
    pub fn shares_space(&self, incarnation: Id) -> bool {
        (self.latest.keys()).any(|&(id, is_plain)| is_plain && id != incarnation)
    }

    pub fn check(&mut self, operator: &Operator<'_>) -> anyhow::Result<()> {
        // A node logs a snapshot before it deletes an older one, so look before reading the logs.
        let folder = &operator.site.destination.path;
        let guarded = self
            .latest
            .values()
            .flatten()
            .filter(|it| self.listed.contains(*it));
        let missing = Vec::from_iter(guarded.filter(|it| !folder.join(it).exists()).cloned());
        for at in 0..CLUSTERS.len() {
            let files = self.newly_stored(operator, at);
            self.check_passivity(operator, at, &files)?;
            for name in files.iter().map(File::name) {
                let key = (operator.cluster(at).incarnation, name.starts_with(PLAIN));
                let latest = self.latest.entry(key).or_default();
                latest.push(name);
                latest.drain(..latest.len().saturating_sub(RETAIN));
            }
        }
        for ((id, _), files) in &self.latest {
            if let Some(file) = files.iter().find(|it| missing.contains(it)) {
                let detail = format!("{file}, of the cluster from step {id}");
                bail!(
                    Invariant::Backups.broken("a cluster's latest snapshots are deleted", detail)
                );
            }
        }
        // Without the message, these checks would pass whatever happens.
        let is_logged = self.listed.is_empty() || self.counts.values().any(|&count| count != 0);
        ensure!(is_logged, "no node has logged {STORED:?}");
        Ok(())
    }

    fn check_passivity(
        &mut self,
        operator: &Operator<'_>,
        at: usize,
        files: &[File],
    ) -> anyhow::Result<()> {
        let cluster = operator.cluster(at);
        // A copy that starts as a drill has nothing under way.
        let since = self
            .passive_since
            .entry(cluster.incarnation)
            .or_insert(Some(SystemTime::UNIX_EPOCH));
        *since = cluster
            .is_passive()
            .then(|| since.unwrap_or(SystemTime::now() + UPLOAD));
        let Some(file) = files
            .iter()
            .find(|it| since.is_some_and(|since| since < it.written))
        else {
            return Ok(());
        };
        let claim = match cluster.is_drill() {
            true => "a drill stores a snapshot",
            false => "a superseded primary stores a snapshot",
        };
        let detail = format!("{} at {}", CLUSTERS[at], moment::print(file.written));
        bail!(Invariant::Backups.broken(claim, detail))
    }

    /// The snapshots that a cluster's hosts have logged since the last call, the oldest first.
    fn newly_stored(&mut self, operator: &Operator<'_>, at: usize) -> Vec<File> {
        let mut lines = String::new();
        for host in &operator.site.hosts[at] {
            let (log, count) = (
                host.log(),
                self.counts.entry(host.name.clone()).or_default(),
            );
            for line in log.lines().filter(|it| it.contains(STORED)).skip(*count) {
                lines.push_str(line);
                *count += 1;
            }
        }
        let mut files = operator.site.destination.files(&[".snap"]);
        files.retain(|file| lines.contains(&file.name()));
        files
    }
}
