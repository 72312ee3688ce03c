//! Judges this node by its own delays and those of its peers, and chooses who should lead instead.
//! It uses no clock and no I/O: the Raft loop passes in what it sees.

use std::collections::BTreeMap;

use super::delay::Delay;
use super::report::{Doubt, Part, Report, Reports, Verdict};
use crate::raft::{Role, Status};
use crate::types::{LogIndex, Millis, NodeId, Term};

// All times are in milliseconds.
/// A part is slow, or a peer is better, by at least this factor.
const RATIO: u64 = 4;
/// Lesser delays are never slow. A busy CPU causes tens of milliseconds.
const SLOW_LOG: u64 = 100;
const SLOW_APPLY: u64 = 1000;
const STUCK_READ: u64 = 2000;
/// A follower that trails its leader by this long is behind. It stays so for as long again,
/// unless it catches up.
const BEHIND: u64 = 1000;
/// A longer gap between two turns means that the whole process stood still, and not one part.
const GAP_MAX: u64 = 500;
/// A report counts for a handover while it is this young, and at all until the second age.
const REPORT_FRESH: u64 = 1000;
const REPORT_AGE_MAX: u64 = 5000;
/// A transfer holds up writes, so a leader does not repeat a failed one at once.
const HANDOVER_PAUSE: u64 = 5000;
/// Each sick term doubles the probation.
const PROBATION_MIN: u64 = 30_000;
const PROBATION_MAX: u64 = 1_800_000;
/// A leader that has been stuck for this long also takes a successor that is on probation.
pub const LONG_STUCK: u64 = 10_000;
/// The digest that would make a majority usually follows within a heartbeat.
const DISPUTE_PAUSE: u64 = 2000;

/// What the check cannot see in the core's status.
#[derive(Clone, Copy, Default)]
pub struct Probes {
    /// See [`Activity::progress`](super::Activity::progress).
    pub snapshot_progress: Option<u64>,
    pub are_snapshots_failing: bool,
    /// See [`Extension::read_wait`](crate::extension::Extension::read_wait).
    pub read_wait: u64,
    pub log_lacks_space: bool,
    pub verdict: Option<Verdict>,
}

/// A part that is stuck, or slow beside the same part of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ailment {
    pub part: Part,
    pub is_stuck: bool,
    pub milliseconds: u64,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, Default)]
pub struct Condition {
    /// For each [`Part`].
    pub ailments: [Option<Ailment>; 4],
    /// The leader, or its successor, serves reads sooner or more safely than this node.
    pub defers_reads: bool,
    pub is_leader: bool,
    pub report: Report,
}

impl Condition {
    /// The worst one.
    pub fn ailment(&self) -> Option<Ailment> {
        let all = self.ailments.into_iter().flatten();
        all.max_by_key(|it| (it.is_stuck, it.milliseconds))
    }

    /// For how long a part has been stuck, if it is.
    pub fn stuck_for(&self, part: Part) -> Option<u64> {
        let stuck = self.ailments[part as usize].filter(|it| it.is_stuck);
        stuck.map(|it| it.milliseconds)
    }
}

#[derive(Default)]
struct Delays {
    /// From the append of an entry until it is durable here.
    log: Delay,
    /// From its commit until then, which is the time that the disk costs a leader.
    trailing: Delay,
    /// From then until it is applied.
    apply: Delay,
    /// From the leader's report that it has applied an entry until this node has.
    behind: Delay,
    /// The snapshotter's progress, and since when it has not changed.
    snapshot: Option<(u64, u64)>,
    failing_since: Option<u64>,
}

#[derive(Default)]
struct Probation {
    until: u64,
    length: u64,
    /// The last term in which this node was a sick leader.
    term: Term,
}

#[derive(Default)]
pub struct HealthCheck {
    /// After this long a part is stuck.
    stall: u64,
    /// The time that this check has seen pass, and the clock at the last turn.
    now: u64,
    clock: Millis,
    delays: Delays,
    /// The last report of each peer, and when it came.
    heard: BTreeMap<NodeId, (Report, u64)>,
    behind_until: u64,
    probation: Probation,
    next_handover: u64,
    disputed_since: Option<u64>,
    /// Since when it has led with a wrong state.
    wrong_since: Option<u64>,
}

impl HealthCheck {
    pub fn new(stall: Millis) -> Self {
        Self {
            stall: stall.0,
            ..Self::default()
        }
    }

    /// Runs after each turn of the Raft loop.
    pub fn track(&mut self, clock: Millis, status: &Status) {
        let passed = clock
            .0
            .saturating_sub(std::mem::replace(&mut self.clock, clock).0);
        self.now += passed.min(GAP_MAX);
        let (durable, applied, now) = (status.durable_index, status.applied_index, self.now);
        let led = self.of_leader(status).map_or(LogIndex(0), |it| it.applied);
        let it = &mut self.delays;
        it.log.track(now, status.last_index, durable);
        it.trailing.track(now, status.commit_index, durable);
        (it.apply).track(now, status.commit_index.min(durable), applied);
        it.behind.track(now, led, applied);
    }

    pub fn hear(&mut self, from: NodeId, report: Report) {
        self.heard.insert(from, (report, self.now));
    }

    /// What a leader knows of its members.
    pub fn reports(&self, status: &Status) -> Reports {
        let members = (self.heard.iter()).filter(|(id, _)| status.peers.contains_key(id));
        Reports(members.map(|(id, (report, _))| (*id, *report)).collect())
    }

    /// Runs four times a second.
    pub fn review(&mut self, status: &Status, probes: Probes) -> Condition {
        let (now, is_leader) = (self.now, status.role == Role::Leader);
        (self.heard).retain(|_, (it, at)| status.term <= it.term && now < *at + REPORT_AGE_MAX);
        let measured = self.measure(probes);
        let ailments = Part::ALL.map(|part| self.ailment(status, part, measured[part as usize]));
        if BEHIND <= self.delays.behind.current(now) {
            self.behind_until = now + BEHIND;
        } else if (self.of_leader(status)).is_some_and(|it| it.applied <= status.applied_index) {
            self.behind_until = 0;
        }
        let (is_behind, is_ailing) = (now < self.behind_until, ailments != [None; 4]);
        // A full disk has its own rule, which ends when it has space again.
        if is_leader && is_ailing && !probes.log_lacks_space {
            self.probation.extend(now, status.term);
        }
        let doubt = probes.verdict.map(|it| it.doubt);
        let delays_reads = |it: &Ailment| it.part != Part::Snapshots;
        let is_wrong = doubt.is_some_and(Doubt::needs_replacement);
        let has_reason = is_behind || ailments.iter().flatten().any(delays_reads);
        self.wrong_since = (is_leader && is_wrong).then(|| self.wrong_since.unwrap_or(now));
        // A new leader learns from the first reports whether it has a successor.
        let is_leaving = self.wrong_since.is_some_and(|since| {
            !status.peers.is_empty() && now < self.next_handover.max(since + REPORT_FRESH)
        });
        Condition {
            ailments,
            defers_reads: is_leaving || !is_leader && (has_reason || doubt.is_some()),
            is_leader,
            report: Report {
                term: status.term,
                applied: status.applied_index,
                delays: measured.map(|it| it.worst),
                is_fit: !(is_ailing || is_behind || is_wrong),
                is_stuck: is_wrong || ailments.iter().flatten().any(|it| it.is_stuck),
                is_on_probation: now < self.probation.until,
                disputed: self.dispute(status, probes.verdict),
            },
        }
    }

    /// The voter to which a sick leader should hand over now. `is_eligible` says whether one has
    /// the log and the disk space for that.
    pub fn successor(
        &mut self,
        status: &Status,
        condition: &Condition,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if status.role != Role::Leader || condition.report.is_fit || self.now < self.next_handover {
            return None;
        }
        let ailment = condition.ailment();
        let is_urgent = ailment.is_none_or(|it| it.is_stuck && LONG_STUCK <= it.milliseconds);
        let is_better = |(report, at): &(Report, u64)| {
            let is_faster =
                |it: Ailment| is_slower(it.milliseconds, report.delays[it.part as usize]);
            report.is_fit
                && self.now < at + REPORT_FRESH
                && (is_urgent || !report.is_on_probation)
                && ailment.is_none_or(is_faster)
        };
        // An older release sends no reports, but is better than a node that is stuck.
        let is_candidate = |id: &NodeId| {
            (self.heard.get(id)).map_or(condition.report.is_stuck, is_better) && is_eligible(*id)
        };
        let voters = status.membership.voters.iter().copied();
        let candidates = voters.filter(|id| status.peers.contains_key(id) && is_candidate(id));
        let rank = |id: &NodeId| (self.heard.contains_key(id), status.peers[id].match_index);
        let best = candidates.max_by_key(rank)?;
        self.next_handover = self.now + HANDOVER_PAUSE;
        Some(best)
    }

    /// Whether this node has lost leadership between two reviews because it was sick. The core may
    /// give it up on a stalled disk just before a review would find that.
    pub fn has_stepped_aside(&self, before: &Condition, now: &Condition) -> bool {
        let is_stalled = self.stall / 2 <= now.report.delays[Part::Log as usize];
        before.is_leader && !now.is_leader && (!before.report.is_fit || is_stalled)
    }

    fn of_leader(&self, status: &Status) -> Option<&Report> {
        Some(&self.heard.get(&status.leader?)?.0)
    }

    fn measure(&mut self, probes: Probes) -> [Measured; 4] {
        let (now, it) = (self.now, &mut self.delays);
        let unchanged = (it.snapshot).filter(|it| Some(it.0) == probes.snapshot_progress);
        it.snapshot = unchanged.or(probes.snapshot_progress.map(|step| (step, now)));
        it.failing_since = (probes.are_snapshots_failing).then(|| it.failing_since.unwrap_or(now));
        let since = it.failing_since.or(it.snapshot.map(|it| it.1));
        let sampled = |delay: &Delay| Measured {
            current: delay.current(now),
            typical: delay.typical(now),
            worst: delay.worst(now),
        };
        let waited = |current| Measured {
            current,
            typical: 0,
            worst: current,
        };
        [
            sampled(&it.log),
            sampled(&it.apply),
            waited(probes.read_wait),
            waited(since.map_or(0, |since| now - since)),
        ]
    }

    fn ailment(&self, status: &Status, part: Part, own: Measured) -> Option<Ailment> {
        let (slow, stuck) = match part {
            Part::Log => (SLOW_LOG, self.stall),
            Part::Apply => (SLOW_APPLY, self.stall),
            // Followers may have no such work, so only a standstill can be compared.
            Part::Reads => (u64::MAX, STUCK_READ),
            Part::Snapshots => (u64::MAX, 2 * self.stall),
        };
        let is_beaten = |it: &Report| is_slower(own.typical, it.delays[part as usize]);
        // If commits do not wait for this disk alone, another leader would be no faster.
        let is_harmless = (status.role, part) == (Role::Leader, Part::Log)
            && self.delays.trailing.typical(self.now) < slow / 2;
        let is_outlier = !is_harmless && self.heard.values().any(|(it, _)| is_beaten(it));
        let is_stuck = stuck <= own.current;
        (is_stuck || slow <= own.typical && is_outlier).then_some(Ailment {
            part,
            is_stuck,
            milliseconds: if is_stuck { own.current } else { own.typical },
        })
    }

    /// The index at which the replicas differ, until a majority agrees there or later.
    fn dispute(&mut self, status: &Status, verdict: Option<Verdict>) -> Option<LogIndex> {
        let is_open = |index: &LogIndex| status.agreed.is_none_or(|it| it.index < *index);
        let mismatches = status.peers.values().filter_map(|it| it.mismatch);
        let found = mismatches.map(|it| it.index).filter(is_open).min();
        self.disputed_since = found.map(|_| self.disputed_since.unwrap_or(self.now));
        let found = found.filter(|_| self.disputed_since <= self.now.checked_sub(DISPUTE_PAUSE));
        let stored = verdict.filter(|it| it.doubt == Doubt::Disputed);
        let told = self.of_leader(status).and_then(|it| it.disputed);
        let all = [stored.map(|it| it.index), found, told];
        all.into_iter().flatten().find(is_open)
    }
}

/// The delays of one part; see [`Delay`].
#[derive(Clone, Copy)]
struct Measured {
    current: u64,
    typical: u64,
    worst: u64,
}

fn is_slower(own: u64, other: u64) -> bool {
    other.saturating_mul(RATIO) <= own
}

impl Probation {
    fn extend(&mut self, now: u64, term: Term) {
        if std::mem::replace(&mut self.term, term) != term {
            // A node that has been well for a while starts afresh.
            let is_recent = now < self.until + 2 * self.length;
            let doubled = if is_recent { 2 * self.length } else { 0 };
            self.length = doubled.clamp(PROBATION_MIN, PROBATION_MAX);
        }
        self.until = now + self.length;
    }
}

#[cfg(test)]
mod tests;
