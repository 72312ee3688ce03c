//! Invariant 8: every moment in a reported window can be recovered, with the writes before it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use anyhow::{Context, bail, ensure};

use crate::client::Reply;
use crate::run::operator::model::{Data, Id};
use crate::run::operator::moment;
use crate::run::operator::runbook::{ARCHIVE, CLIENT, Operator, Schedule, writes_in};
use crate::run::operator::step::{CLUSTERS, Step};
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

/// Further snapshots that start a window count against `retain`.
const EXTRA_SNAPSHOTS_MAX: usize = 8;

/// What one cluster's continuous schedule must hold.
#[derive(Default)]
pub struct Archive {
    /// The writes that it has archived, and has not discarded since.
    pub newest: BTreeSet<u64>,
    /// The oldest first.
    marks: Vec<Mark>,
    /// The moments that have been recovered since the destination last lost files.
    recovered: BTreeSet<SystemTime>,
    /// A moment that a daily schedule has reported, and so must keep.
    oldest: Option<SystemTime>,
    /// When the cluster last got its state from elsewhere. Earlier windows may be another
    /// cluster's, or need keys that it no longer has.
    restored: Option<SystemTime>,
    /// The starts of the windows that the cluster has archived itself.
    own_starts: BTreeSet<SystemTime>,
}

/// What the cluster held at one check.
struct Mark {
    time: SystemTime,
    world: Id,
    writes: BTreeSet<u64>,
}

impl Archive {
    pub fn forget_files(&mut self) {
        self.newest.clear();
        self.recovered.clear();
        self.oldest = None;
    }

    /// Days have passed, so retention may have deleted the oldest window.
    pub fn let_expire(&mut self) {
        self.oldest = None;
    }

    /// Gives up what one of the cluster's own steps may take away.
    pub fn excuse(&mut self, step: Step) {
        use Step::*;
        let replacing = [
            Restore,
            ForceRestore,
            Import,
            Recover,
            MigrateStorage,
            DrAdd,
            DrRepoint,
        ];
        if step.creates() || replacing.contains(&step) {
            (self.oldest, self.restored) = (None, Some(SystemTime::now()));
        }
        self.oldest.take_if(|_| matches!(step, Schedule | Adopt));
        if step == Import {
            self.marks.clear();
        }
    }

    /// What the cluster held at the last check.
    pub fn held(&self) -> BTreeSet<u64> {
        (self.marks.last()).map_or_else(BTreeSet::new, |mark| mark.writes.clone())
    }

    /// Notes what a serving cluster holds now.
    pub fn mark(&mut self, data: &Data) {
        self.marks.retain(|mark| mark.world == data.world);
        self.newest = &self.newest & &data.writes;
        self.marks.push(Mark {
            time: SystemTime::now(),
            world: data.world,
            writes: data.writes.clone(),
        });
    }

    /// Recovers both ends of each window, and the last write of each step in it.
    pub async fn check(
        &mut self,
        operator: &Operator<'_>,
        at: usize,
        schedule: &Schedule,
    ) -> anyhow::Result<()> {
        self.check_retention(at, schedule)?;
        let windows = schedule.windows();
        for &(start, end) in &windows {
            if self.restored < Some(start) {
                self.own_starts.insert(start);
            }
            let mark = self.last_mark(start, end);
            let held = mark.map(|it| it.writes.clone());
            // A restore may bring back writes of an old window, but they are archived only later.
            let is_current = windows.last() == Some(&(start, end))
                && mark.is_some_and(|it| self.restored < Some(it.time));
            let times = acknowledged(operator, held.as_ref());
            let steps = BTreeMap::from_iter(times.values().copied());
            let inner = steps.into_values().filter(|&time| start <= time);
            for time in [start, end].into_iter().chain(inner) {
                if self.recovered.insert(time)
                    && let Some(snapshot) = recover(operator, at, time).await?
                {
                    check_content(at, time, &snapshot, &times)?;
                }
            }
            if let Some(held) = held.filter(|_| is_current) {
                self.newest = &held & &operator.cluster(at).stored.data.writes;
            }
        }
        match self.first_own(schedule) {
            Some(start) => check_restorable(operator, at, start).await,
            None => Ok(()),
        }
    }

    /// A window is unbroken, so its last mark has the writes of all its moments. But a copy that
    /// gets its original's state also gets its windows, which never had the copy's writes.
    fn last_mark(&self, start: SystemTime, end: SystemTime) -> Option<&Mark> {
        let mark = (self.marks.iter()).rfind(|it| start <= it.time && it.time <= end);
        mark.filter(|it| self.restored < Some(it.time) || self.own_starts.contains(&start))
    }

    /// The first moment that the cluster has archived from its present state.
    fn first_own(&self, schedule: &Schedule) -> Option<SystemTime> {
        let mut starts = schedule.windows().into_iter().map(|window| window.0);
        starts.find(|&start| self.restored < Some(start))
    }

    fn check_retention(&mut self, at: usize, schedule: &Schedule) -> anyhow::Result<()> {
        // A retry counts against `retain` too.
        let may_retire =
            schedule.is_backing_off() || EXTRA_SNAPSHOTS_MAX < schedule.snapshots().count();
        if !schedule.is_daily() || may_retire {
            self.oldest = None;
        } else if let Some(time) = self.oldest.filter(|&time| !schedule.reports(time)) {
            let (time, windows) = (
                moment::print(time),
                &schedule.status["continuous"]["windows"],
            );
            let detail = format!("{} reported {time}, and now {windows}", CLUSTERS[at]);
            bail!(Invariant::Windows.broken("a window is deleted before its time", detail));
        } else {
            self.oldest = self.first_own(schedule);
        }
        Ok(())
    }
}

/// The snapshot of a moment; `None` if the server no longer reports that moment.
async fn recover(
    operator: &Operator<'_>,
    at: usize,
    time: SystemTime,
) -> anyhow::Result<Option<Reply>> {
    let path = format!("sys/storage/raft/snapshot?at={}", moment::print(time));
    let claim = match operator.site.destination.has_lost_files() {
        true => "a window is reported although its files are lost",
        false => "a reported moment cannot be recovered",
    };
    let mut failure_count = 0;
    let attempt = async || {
        let host = operator.find_active(at).await?;
        let reply = host.send(Request::get(&path).with_token(CLIENT)).await?;
        if reply.is_success() {
            return Ok(Some(reply));
        }
        let schedule = operator.schedule(at, ARCHIVE).await?;
        if !schedule.context("no schedule")?.reports(time) {
            return Ok(None);
        }
        // Waiting any longer would let retention hide the failure.
        failure_count += u8::from(reply.status != 503);
        let detail = format!("{path} on {}: {reply}", host.name);
        ensure!(failure_count < 3, Invariant::Windows.broken(claim, detail));
        bail!(detail)
    };
    (Invariant::Windows.within(operator.machine.timeout, claim, attempt)).await
}

/// The step and time at which each of these writes was acknowledged, if it was.
fn acknowledged(
    operator: &Operator<'_>,
    writes: Option<&BTreeSet<u64>>,
) -> BTreeMap<u64, (Id, SystemTime)> {
    let mut times = operator.acknowledgements.borrow().clone();
    times.retain(|write, _| writes.is_some_and(|it| it.contains(write)));
    times
}

fn check_content(
    at: usize,
    time: SystemTime,
    snapshot: &Reply,
    writes: &BTreeMap<u64, (Id, SystemTime)>,
) -> anyhow::Result<()> {
    let found = writes_in(&snapshot.body)?;
    let due = writes
        .iter()
        .filter(|(_, (_, acknowledged))| *acknowledged <= time);
    let count = due.filter(|(write, _)| !found.contains(write)).count();
    let detail = format!("{} lacks {count} at {}", CLUSTERS[at], moment::print(time));
    ensure!(
        count == 0,
        Invariant::Windows.broken("a recovered moment lacks acknowledged writes", detail)
    );
    Ok(())
}

/// The cluster accepts a moment of its own history, at least with `-force`.
async fn check_restorable(
    operator: &Operator<'_>,
    at: usize,
    time: SystemTime,
) -> anyhow::Result<()> {
    let Some(snapshot) = recover(operator, at, time).await? else {
        return Ok(());
    };
    let dry_run = Request::upload(
        "sys/storage/raft/snapshot-force?dry_run=true",
        snapshot.body,
    );
    let reply = operator.ask(at, dry_run).await?;
    let detail = format!("{}: {reply}", CLUSTERS[at]);
    ensure!(
        reply.is_success(),
        Invariant::Windows.broken("a recovered moment cannot be restored", detail)
    );
    Ok(())
}
