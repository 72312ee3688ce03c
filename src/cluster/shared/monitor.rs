//! Every node reads the fence once a second, to report storage that it cannot use and to notice
//! a new epoch without a request.

use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::backend::Inner;
use super::database::Survey;
use super::fence::Fence;
use super::history::{ABANDONED, ELSEWHERE, EMPTY, ORIGINAL};
use super::record::{Position, Record};
use super::stamp;
use crate::membership::timestamp::Timestamp;
use crate::physical::{PhysicalError, Problem};
use crate::types::Outcome;

const INTERVAL: Duration = Duration::from_secs(1);
/// A database failover or an election is normally over sooner.
const OUTAGE_AFTER: Duration = Duration::from_secs(10);
/// Only a write can show that the database accepts writes again.
const FAILURE_KEPT_FOR: Duration = Duration::from_secs(60);

/// After a failover the leader needs this long to move the cluster.
const ELSEWHERE_AFTER: Duration = Duration::from_secs(5);

const UNWRITABLE: &str = "the database refuses this node's writes: check its free space, the role's \
                          privileges and the table's primary key. The log has the reason";
const UNREADABLE: &str = "this node cannot read its storage: check the database and the connection \
                          to it. The log has the reason, and service resumes automatically";
pub(super) const STOPPED: &str = "the database lacks acknowledged writes, and the cluster has stopped \
    because of on_rollback: start the database that has them, or accept the loss with `write -f \
    sys/storage/raft/rollback/acknowledge`";
const LOST: &str = "the database lost acknowledged writes, by a restore or by a failover to a \
    lagging replica, so revoked tokens may work again: repeat those changes, and then run `write -f \
    sys/storage/raft/rollback/acknowledge`. The cluster noticed it at";
const NOT_SEIZED: &str = "the elected leader has not taken over the storage: check that the \
                          database accepts writes and that no OpenBao server uses it. The leader's \
                          log has the reason";
const SUPERSEDED: &str = "a newer, unknown leader has written to the storage: stop any \
                          other server that uses it and restart this one. If raft directories were \
                          restored from older images, empty them and force a bootstrap";

/// The result of the last look at the storage.
#[derive(Default)]
pub(super) struct Monitor {
    problem: Mutex<Option<Problem>>,
    rollback: Mutex<Vec<Problem>>,
    /// The first and the last of the writes that have failed in a row.
    failing: Mutex<Option<(Instant, Instant)>>,
}

impl Monitor {
    pub(super) fn problems(&self) -> Vec<Problem> {
        let rollback = lock(&self.rollback).clone();
        rollback.into_iter().chain(self.problem()).collect()
    }

    fn problem(&self) -> Option<Problem> {
        lock(&self.problem).clone().or_else(|| {
            let (first, last) = (*lock(&self.failing))?;
            let is_failing = OUTAGE_AFTER <= last - first && last.elapsed() < FAILURE_KEPT_FOR;
            is_failing.then(|| Problem::warning(UNWRITABLE))
        })
    }

    pub(super) fn note_write(&self, outcome: &Result<Outcome, PhysicalError>) {
        let (mut failing, now) = (lock(&self.failing), Instant::now());
        match outcome {
            Ok(Outcome::Applied) => *failing = None,
            Ok(_) | Err(PhysicalError::NotLeader | PhysicalError::Busy) => {}
            Err(_) => {
                let recent = failing.filter(|(_, last)| last.elapsed() < FAILURE_KEPT_FOR);
                *failing = Some((recent.map_or(now, |(first, _)| first), now));
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs until the backend is dropped.
pub(super) async fn watch(backend: Weak<Inner>) {
    let now = Instant::now();
    let mut last = Last {
        reached: now,
        led: now,
        seized: now,
        at_home: now,
    };
    while let Some(inner) = backend.upgrade() {
        // Before the survey, which must not be older than the record.
        let record = inner.history.local().await.unwrap_or_default();
        *lock(&inner.monitor.rollback) = rollback_problems(&record);
        let problem = look(&inner, &record, &mut last).await;
        *lock(&inner.monitor.problem) = problem;
        if let Some(position) = inner.writer.load_full().map(|it| it.position())
            && let Ok(Err(error)) =
                tokio::time::timeout(INTERVAL, inner.history.mark(position)).await
        {
            tracing::debug!(%error, "failed to record the last write in raft; will retry");
        }
        drop(inner);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// When the storage last responded, had an elected leader, needed no seize, and was the cluster's.
struct Last {
    reached: Instant,
    led: Instant,
    seized: Instant,
    at_home: Instant,
}

fn rollback_problems(record: &Record) -> Vec<Problem> {
    let lost = record.lost_at.map(|seconds| {
        let time = Timestamp {
            seconds: i64::try_from(seconds).unwrap_or_default(),
            nanoseconds: 0,
        };
        Problem::warning(format!("{LOST} {time}"))
    });
    let stopped = record.stopped_at.map(|_| Problem::outage(STOPPED));
    stopped.into_iter().chain(lost).collect()
}

/// Why the database in `survey` is not the cluster's, if it is not.
fn misplacement(record: &Record, survey: &Survey, found: Position) -> Option<&'static str> {
    match found < record.mark {
        _ if record.stopped_at.is_some() => None,
        true if record.has_left(&survey.identity) => Some(ABANDONED),
        false if record.database.matches(&survey.identity) => None,
        _ => Some(ELSEWHERE),
    }
}

async fn look(inner: &Inner, record: &Record, last: &mut Last) -> Option<Problem> {
    // Read first: a bootstrap writes the fence before the node has a cluster.
    let (own, term) = (inner.claimant(), inner.elected_term());
    let known_epoch = inner.views.epoch();
    let survey = match inner.history.survey(record).await {
        Ok(survey) => survey,
        Err(error) => {
            (last.seized, last.at_home) = (Instant::now(), Instant::now());
            // The error can name users and addresses, and warnings need no token.
            if inner
                .monitor
                .problem()
                .is_none_or(|known| known.text != UNREADABLE)
            {
                tracing::warn!(%error, "failed to read the storage");
            }
            return Some(Problem {
                text: UNREADABLE.to_owned(),
                is_outage: OUTAGE_AFTER <= last.reached.elapsed(),
            });
        }
    };
    last.reached = Instant::now();
    if inner.history.require_keys(record, &survey).is_err() {
        return Some(Problem::outage(EMPTY));
    }
    let fence = match survey.fence.as_deref().map(Fence::parse).transpose() {
        Ok(None) if !survey.has_keyring && !own.cluster.is_empty() => {
            return Some(Problem::outage(EMPTY));
        }
        Ok(fence) => fence,
        Err(error) => return Some(Problem::outage(error.to_string())),
    };
    if !own.cluster.is_empty()
        && let Err(PhysicalError::Refused { reason }) =
            Fence::claimed(fence.as_ref(), &own, stamp())
    {
        return Some(Problem::outage(reason));
    }
    let misplaced = misplacement(record, &survey, Position::of(fence.as_ref()));
    // A joiner has its fork before it has the record.
    if record.has_keys && inner.history.is_original(record, &survey.identity) {
        return Some(Problem::outage(ORIGINAL));
    }
    let is_recorded = inner.history.is_running() && !inner.history.has_old_leader();
    if let Some(text) = misplaced.filter(|_| is_recorded) {
        return (ELSEWHERE_AFTER <= last.at_home.elapsed()).then(|| Problem::outage(text));
    }
    last.at_home = last.reached;
    let epoch = survey.fence.as_deref().map_or(0, Fence::epoch);
    inner.views.note_epoch(known_epoch, epoch);
    let stored_term = fence.map_or(0, |fence| fence.term);
    // Leaders that fail to seize take turns, so a short gap between two does not count.
    if term == Some(stored_term)
        || record.stopped_at.is_some()
        || OUTAGE_AFTER / 2 <= last.led.elapsed()
    {
        last.seized = last.reached;
    }
    let term = term?;
    last.led = last.reached;
    let text = match term < stored_term {
        true => SUPERSEDED,
        false => NOT_SEIZED,
    };
    (OUTAGE_AFTER <= last.seized.elapsed()).then(|| Problem::outage(text))
}
