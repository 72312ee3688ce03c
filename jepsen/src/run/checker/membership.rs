//! The rules of joining and voting, from every node's view.

use std::collections::BTreeMap;

use jepsen::store::{Finding, Membership, Micros, Op, Outcome, Recording, Role, Sample};
use serde::Deserialize;

use super::{Checker, REFUSED, violation};
use crate::run::nemesis::NO_QUORUM;

/// An indeterminate change is assumed to take effect within this time or never. Otherwise a
/// few timeouts would excuse every later configuration. No fault holds a request so long.
const DOUBT: Micros = 30_000_000;

pub struct MembershipRules;

impl Checker for MembershipRules {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let (mut reads, mut changes) = (Vec::new(), Changes::default());
        let is_selected = |op: &&Op| {
            op.workload == "membership" || op.workload == "removals" && op.value != REFUSED
        };
        for op in recording.history.iter().filter(is_selected) {
            if op.f == "join-without-key" && op.value == "accepted" {
                return violation("a node joined without the unseal key", &[op]);
            } else if op.f == "configuration" && op.is_ok() {
                reads.extend(Membership::deserialize(&op.value).map(|seen| (op, seen)));
            } else if !results(op).is_empty() && op.outcome != Outcome::Fail {
                changes.0.entry(&op.key).or_default().push(op);
            }
        }
        configurations_form_one_sequence(&reads)?;
        for (read, seen) in &reads {
            configuration_was_requested(read, seen, &changes, &recording.manifest.nodes)?;
        }
        one_voter_leads_each_term(&recording.samples, &changes)?;
        let outages = nothing_commits_without_quorum(recording, &changes)?;
        let (reads, changes) = (reads.len(), changes.0.values().flatten().count());
        Ok(Some(format!(
            "{reads} configuration reads, {changes} changes, {outages} lost quorums"
        )))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Absent,
    NonVoter,
    Voter,
}

/// Where a change can leave its node. Autopilot withholds the vote of an unhealthy voter.
fn results(change: &Op) -> &'static [Status] {
    match change.f.as_str() {
        "join" | "promote" => &[Status::Voter, Status::NonVoter],
        "join-non-voter" | "demote" => &[Status::NonVoter],
        "remove-peer" => &[Status::Absent],
        _ => &[],
    }
}

/// The changes that were not refused, by node. One node's changes never overlap.
#[derive(Default)]
struct Changes<'a>(BTreeMap<&'a str, Vec<&'a Op>>);

impl Changes<'_> {
    /// The last change acknowledged before `start`, and those that may replace it by `end`.
    fn around(&self, node: &str, start: Micros, end: Micros) -> (Option<&Op>, Vec<&Op>) {
        let all = self.0.get(node).map_or(&[][..], Vec::as_slice);
        let newest_first = all[..all.partition_point(|op| op.start < end)]
            .iter()
            .rev()
            .copied();
        let settled = newest_first.clone().find(|op| op.is_ok() && op.end < start);
        let since = settled.map_or(0, |op| op.start);
        let recent = newest_first.take_while(|op| since < op.end.saturating_add(DOUBT));
        (
            settled,
            recent.filter(|op| !op.is_ok() || start <= op.end).collect(),
        )
    }

    /// Fails with the acknowledged change that rules out `status` throughout an interval.
    fn allow(&self, node: &str, status: Status, start: Micros, end: Micros) -> Result<(), &Op> {
        let (settled, pending) = self.around(node, start, end);
        // A join first removes the node's previous incarnation.
        let replaces = |op: &Op| op.f.starts_with("join") && status == Status::Absent;
        let is_pending = pending
            .iter()
            .any(|op| results(op).contains(&status) || replaces(op));
        match settled {
            Some(op) if !is_pending && !results(op).contains(&status) => Err(op),
            _ => Ok(()),
        }
    }
}

/// All nodes agree on the configuration at an index, and the index never goes back.
fn configurations_form_one_sequence(reads: &[(&Op, Membership)]) -> Result<(), Finding> {
    // For each index, the read that returned first.
    let mut first: BTreeMap<u64, &Op> = BTreeMap::new();
    for (read, seen) in reads.iter().filter(|(_, seen)| seen.index != 0) {
        let known = first.entry(seen.index).or_insert(read);
        if known.value != read.value {
            return violation("two configurations have the same index", &[known, read]);
        } else if read.end < known.end {
            *known = read;
        }
        let mut newer = first.range(seen.index..).skip(1);
        if let Some((_, newer)) = newer.find(|(_, newer)| newer.end < read.start) {
            return violation("the configuration went back", &[newer, read]);
        }
    }
    Ok(())
}

/// Each member is listed once, in the role that the operator last asked for.
fn configuration_was_requested(
    read: &Op,
    seen: &Membership,
    changes: &Changes,
    nodes: &[String],
) -> Result<(), Finding> {
    let members = || seen.voters.iter().chain(&seen.non_voters);
    if let Some(unknown) = members().find(|name| !nodes.contains(name)) {
        return violation(
            format!("{unknown} is a member without a valid join"),
            &[read],
        );
    }
    for node in nodes {
        let status = match members().filter(|name| *name == node).count() {
            0 => Status::Absent,
            1 if seen.voters.contains(node) => Status::Voter,
            1 => Status::NonVoter,
            _ => return violation(format!("{node} is listed twice"), &[read]),
        };
        if let Err(change) = changes.allow(node, status, read.start, read.end) {
            return violation(
                format!("{node} is {status:?} after {}", change.f),
                &[change, read],
            );
        }
    }
    Ok(())
}

fn one_voter_leads_each_term(samples: &[Sample], changes: &Changes) -> Result<(), Finding> {
    let (mut previous, mut leaders) = (BTreeMap::new(), BTreeMap::new());
    for sample in samples.iter().filter(|sample| sample.role != Role::Down) {
        let node = &sample.node;
        let before = previous.insert(node, sample);
        let Some(before) = before.filter(|_| sample.role == Role::Leader) else {
            continue;
        };
        // A deposed leader may not know it yet, so only taking office needs a vote.
        if before.role != Role::Leader
            && let Err(change) = changes.allow(node, Status::Voter, before.time, sample.time)
        {
            return violation(format!("{node} became leader without a vote"), &[change]);
        }
        // Role and term come from separate requests. They belong together if both repeat.
        if let Some(term) = sample.term
            && (before.role, before.term) == (sample.role, sample.term)
            && let Some(rival) = leaders.insert(term, node).filter(|rival| *rival != node)
        {
            return violation(format!("{rival} and {node} both led term {term}"), &[]);
        }
    }
    Ok(())
}

/// While most voters are gone, the rest commit nothing, however many non-voters they have.
/// Returns the number of such outages.
fn nothing_commits_without_quorum(
    recording: &Recording,
    changes: &Changes,
) -> Result<usize, Finding> {
    let Recording {
        manifest,
        history,
        faults,
        ..
    } = recording;
    let mut outages = 0;
    for fault in faults.iter().filter(|fault| fault.mode == NO_QUORUM) {
        // The nemesis verified the voters, but an indeterminate change can still alter them.
        let alters_voters = |op: &&Op| {
            let is_recent = op.start < fault.start && fault.start < op.end.saturating_add(DOUBT);
            !op.is_ok()
                && is_recent
                && (op.f == "promote" || !manifest.non_voters.contains(&op.key))
        };
        if changes.0.values().flatten().any(alters_voters) {
            continue;
        }
        outages += 1;
        let later = &history[history.partition_point(|op| op.start < fault.start)..];
        for op in later.iter().take_while(|op| op.start < fault.end) {
            // Deleting what is absent needs no commit.
            let commits = op.is_acknowledged_write() && !op.value.is_null();
            if commits && op.end < fault.end && !fault.nodes.contains(&op.node) {
                let voters = fault.nodes.join(", ");
                return violation(format!("a write committed without any of {voters}"), &[op]);
            }
        }
    }
    Ok(outages)
}
