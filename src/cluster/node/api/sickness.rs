//! The warnings and metrics of a node that is slow or stuck, or whose state is in doubt.

use std::sync::atomic::Ordering::Relaxed;

use holdfast_node::health::check::{Ailment, LONG_STUCK};
use holdfast_node::health::report::{Doubt, Part};

use super::instance::Instance;
use crate::physical::Problem;
use crate::physical::measure::Metric;

/// A standby that has not heard from its leader for this many milliseconds cannot count on it.
const SILENCE_MAX: u64 = 2000;

const LOOP_STUCK: &str =
    "this node's raft thread is stuck: check its disk, and restart it if this persists";
const NO_FORWARDING: &str =
    "this node cannot serve reads itself, and has no active node to forward them to";
const DISPUTED: &str = "the members' states have diverged, and no majority agrees, so none is discarded or \
    sent to a member that joins or lags. Before you stop any node, run `holdfast operator raft verify`, \
    save a snapshot of each state, and restore the right one";
const INCONSISTENT: &str = "this node's stored entries do not match their digest, so it saves no backup and \
    is fetching another member's state, for which it needs free space of twice that size. If no member has a valid one, restart it, or restore a snapshot";
const OUTVOTED: &str = "this node's state has diverged from the majority's, so it serves nothing itself \
    until it has fetched another member's: make sure that they are running and unsealed, and that twice the state's size is free";

pub(super) fn problems(node: &Instance) -> Vec<Problem> {
    let doubt = node.directory.verdict.doubt().map(|doubt| match doubt {
        Doubt::Disputed => DISPUTED,
        Doubt::Inconsistent => INCONSISTENT,
        Doubt::Outvoted => OUTVOTED,
    });
    let mut problems = Vec::from_iter(doubt.map(Problem::warning));
    if node.node.client.running().is_err() {
        return problems;
    }
    let (condition, (status, at)) = (
        node.monitor.health.condition(),
        node.monitor.status.newest(),
    );
    let since = |at: u64| node.monitor.clock.now().0.saturating_sub(at);
    // A full disk has its own warning, and still serves reads and deletes.
    let is_told = |it: &Ailment| it.part != Part::Log || !node.monitor.log_lacks_space();
    for ailment in condition.ailments.into_iter().flatten().filter(is_told) {
        let is_lasting = ailment.is_stuck && LONG_STUCK <= ailment.milliseconds;
        problems.push(Problem {
            text: text(ailment).to_owned(),
            is_outage: is_lasting && condition.is_leader && ailment.part != Part::Snapshots,
        });
    }
    let reaches_leader = || {
        let (leader, transport) = (status.leader?, node.node.client.transport()?);
        let is_heard = since(status.leader_heard_at?.0) < SILENCE_MAX;
        Some(is_heard && transport.unreachable_for(leader).is_none())
    };
    if condition.defers_reads && !condition.is_leader && reaches_leader() != Some(true) {
        problems.push(Problem::outage(NO_FORWARDING));
    }
    // The loop publishes its status four times a second, and may be waiting for a read of the log.
    if LONG_STUCK <= since(at.0) && status.leader.is_some() {
        problems.push(Problem::outage(LOOP_STUCK));
    }
    problems
}

fn text(ailment: Ailment) -> &'static str {
    match (ailment.part, ailment.is_stuck) {
        (Part::Log, false) => {
            "this node's disk is much slower than the other members': check or replace it"
        }
        (Part::Log, true) => {
            "this node's disk does not complete writes to the log: check or replace it"
        }
        (Part::Apply, _) => {
            "this node is slow to apply its log: unless it is loading a snapshot, check its disk and CPU"
        }
        (Part::Reads, _) => {
            "this node's disk does not complete reads of its tables: check or replace it"
        }
        (Part::Snapshots, _) => {
            "this node's checkpoints hang or fail: check its disk, and see its log for the error"
        }
    }
}

pub(super) fn metrics(node: &Instance) -> Vec<Metric> {
    let (health, doubt) = (&node.monitor.health, node.directory.verdict.doubt());
    let (condition, flag) = (health.condition(), |is_set: bool| {
        f64::from(u8::from(is_set))
    });
    let mut metrics = vec![
        Metric::gauge(
            "holdfast.node.handovers",
            "How often this node has given up leadership because it was sick.",
            health.handovers.load(Relaxed) as f64,
        ),
        Metric::gauge(
            "holdfast.node.forwards_reads",
            "1 while this standby forwards reads because it is sick or behind.",
            flag(condition.defers_reads),
        ),
    ];
    for part in Part::ALL {
        let about = "1 while this part of the node is stuck, or much slower than on other members.";
        let is_sick = condition.ailments[part as usize].is_some();
        metrics.push(
            Metric::gauge("holdfast.node.sick", about, flag(is_sick)).of("part", part.name()),
        );
    }
    for it in Doubt::ALL {
        let about = "1 while this node's state is in doubt for this reason.";
        metrics.push(
            Metric::gauge("holdfast.state.diverged", about, flag(doubt == Some(it)))
                .of("reason", it.name()),
        );
    }
    metrics
}
