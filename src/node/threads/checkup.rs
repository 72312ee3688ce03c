//! Runs the health check in the Raft loop: gathers its inputs, exchanges reports with the peers,
//! and publishes the result.

use std::sync::atomic::Ordering::Relaxed;

use super::ports::Ports;
use crate::health::check::{Condition, HealthCheck, Probes};
use crate::health::report::{Doubt, HealthMessage, Reports};
use crate::machine::StateMachine;
use crate::membership::forecast::is_responding;
use crate::monitor::timeline::EventKind;
use crate::raft::Status;
use crate::session::Session;
use crate::types::{Millis, NodeId, Term};

/// How often a node checks its health and reports it.
const INTERVAL: Millis = Millis(250);

pub struct Checkup {
    check: HealthCheck,
    next_review: Millis,
    /// The term and the leader at the last review.
    leadership: (Term, Option<NodeId>),
}

impl Checkup {
    pub fn new(stall: Millis) -> Self {
        Self {
            check: HealthCheck::new(stall),
            next_review: Millis(0),
            leadership: (Term(0), None),
        }
    }

    pub fn receive<M: StateMachine>(
        &mut self,
        session: &Session<M>,
        from: NodeId,
        message: HealthMessage,
    ) {
        match message {
            HealthMessage::Report(report) => self.check.hear(from, report),
            HealthMessage::NeedState(least) if least <= session.board.applied() => {
                session.peers.stream_snapshot(from, least);
            }
            HealthMessage::NeedState(_) => {}
        }
    }

    /// Runs after each turn. Returns the voter to which this node must hand over.
    pub fn turn<M: StateMachine>(
        &mut self,
        ports: &Ports<M>,
        status: &Status,
        now: Millis,
    ) -> Option<NodeId> {
        self.check.track(now, status);
        // A new leader gets a report before any acknowledgement, so it promotes nobody without one.
        let leadership = (status.term, status.leader);
        if std::mem::replace(&mut self.leadership, leadership) == leadership
            && now < self.next_review
        {
            return None;
        }
        self.next_review = Millis(now.0 + INTERVAL.0);
        let (session, health) = (&*ports.session, &ports.session.monitor.health);
        let probes = Probes {
            snapshot_progress: health.snapshotter.progress(),
            are_snapshots_failing: session.snapshots.is_failing(),
            read_wait: ports.extension.read_wait().as_millis() as u64,
            log_lacks_space: session.monitor.log_lacks_space(),
            verdict: session.directory.verdict.current(),
        };
        let condition = self.check.review(status, probes);
        assert_eq!(condition.report.term, status.term);
        self.publish(session, status, condition);
        let is_eligible = |id| {
            let peer = &status.peers[&id];
            is_responding(now, peer) && !peer.snapshot_in_flight && session.peers.has_space(id)
        };
        let successor = self.check.successor(status, &condition, is_eligible)?;
        assert_ne!(successor, session.id());
        let part = condition.ailment().map_or("state", |it| it.part.name());
        let to = &status.membership.members.get(&successor)?.name;
        let message = "transferring leadership, because this node is sick";
        tracing::warn!(term = status.term.0, to, part, "{message}");
        (session.monitor.timeline).record(EventKind::Election, format!("{message} ({part})"));
        Some(successor)
    }

    fn publish<M: StateMachine>(&self, session: &Session<M>, status: &Status, next: Condition) {
        let health = &session.monitor.health;
        match next.report.disputed {
            Some(index) => session.directory.verdict.raise(Doubt::Disputed, index),
            None => session.directory.verdict.clear(Doubt::Disputed),
        }
        let before = health.condition();
        if self.check.has_stepped_aside(&before, &next) {
            health.handovers.fetch_add(1, Relaxed);
        }
        for (before, now) in before.ailments.iter().zip(next.ailments) {
            match (before, now) {
                (None, Some(it)) => tracing::warn!(
                    part = it.part.name(),
                    it.milliseconds,
                    "a part of this node is {}",
                    if it.is_stuck { "stuck" } else { "slow" }
                ),
                (Some(it), None) => {
                    tracing::info!(part = it.part.name(), "a part of this node has recovered")
                }
                _ => {}
            }
        }
        health.publish(next);
        health.publish_reports(self.check.reports(status));
        let leader = status.leader.filter(|id| *id != session.id());
        for to in status.peers.keys().copied().chain(leader) {
            (session.peers).send_health(to, HealthMessage::Report(next.report));
        }
    }

    /// Withdraws what a Raft loop that ends has published.
    pub fn stop<M: StateMachine>(session: &Session<M>) {
        session.monitor.health.publish(Condition::default());
        session.monitor.health.publish_reports(Reports::default());
    }
}

/// The best voter that may lead, if some other would only hand leadership on.
pub fn fit_voter(reports: &Reports, status: &Status, now: Millis) -> Option<NodeId> {
    let voters = (status.peers.iter()).filter(|(id, _)| status.membership.voters.contains(id));
    let responding = voters.filter(|(_, peer)| is_responding(now, peer));
    responding.clone().find(|(id, _)| !reports.may_lead(**id))?;
    let fit = responding.filter(|(id, _)| reports.may_lead(**id));
    Some(
        *fit.max_by_key(|(_, peer)| (peer.match_index, peer.last_contact))?
            .0,
    )
}
