use std::sync::Arc;

use super::*;
use crate::raft::{Mismatch, PeerStatus};
use crate::types::{Checkpoint, Membership};

const TURN: u64 = 50;

/// Node 1 leads two voters, and appends one entry in each turn.
struct Leader {
    check: HealthCheck,
    status: Status,
    clock: u64,
    /// What both followers report.
    peer: Report,
    probes: Probes,
    condition: Condition,
}

impl Leader {
    fn new() -> Self {
        let voters = (1..=3).map(NodeId).collect();
        let status = Status {
            role: Role::Leader,
            term: Term(1),
            leader: Some(NodeId(1)),
            membership: Arc::new(Membership {
                voters,
                ..Membership::default()
            }),
            peers: [2, 3].map(|id| (NodeId(id), PeerStatus::default())).into(),
            ..Status::default()
        };
        Self {
            check: HealthCheck::new(Millis(2000)),
            status,
            clock: 0,
            peer: Report {
                term: Term(9),
                is_fit: true,
                ..Report::default()
            },
            probes: Probes::default(),
            condition: Condition::default(),
        }
    }

    /// Runs for `duration`, with these delays of its own log, of commits and of apply. Returns when
    /// it first hands over.
    fn run(&mut self, duration: u64, [log, commit, apply]: [u64; 3]) -> Option<u64> {
        let (start, mut first) = (self.clock, None);
        while self.clock < start + duration {
            self.clock += TURN;
            let (clock, it) = (self.clock, &mut self.status);
            let reached = |delay: u64| LogIndex(clock.saturating_sub(delay) / TURN);
            it.last_index = reached(0);
            it.durable_index = it.durable_index.max(reached(log));
            it.commit_index = it.commit_index.max(reached(commit));
            it.applied_index = it.applied_index.max(reached(log.max(commit) + apply));
            self.check.track(Millis(clock), it);
            if clock % 250 == 0 {
                (2..=3).for_each(|id| self.check.hear(NodeId(id), self.peer));
                self.condition = self.check.review(it, self.probes);
                let successor = self.check.successor(it, &self.condition, |_| true);
                first = first.or(successor.map(|_| clock - start));
            }
        }
        first
    }
}

#[test]
fn leader_hands_over_only_if_its_own_disk_holds_up_commits() {
    for (case, delays, peer, hands_over) in [
        ("slow leader", [500, 0, 0], 5, true),
        ("all slow", [1000, 500, 0], 500, false),
        ("a quorum is slow", [500, 500, 0], 5, false),
        ("slower, but not slow", [50, 0, 0], 1, false),
    ] {
        let mut leader = Leader::new();
        leader.peer.delays[Part::Log as usize] = peer;
        let after = leader.run(60_000, delays);
        assert_eq!(after.is_some(), hands_over, "{case}");
        assert!(after <= Some(3000), "{case}: {after:?}");
    }
}

#[test]
fn short_stalls_and_a_paused_process_move_nothing() {
    let mut leader = Leader::new();
    for _ in 0..20 {
        assert_eq!(leader.run(2000, [TURN, 0, 0]), None);
        assert_eq!(leader.run(1500, [60_000, 0, 0]), None);
        leader.clock += 30_000;
    }
}

#[test]
fn command_that_is_slow_on_every_node_moves_nothing() {
    for (peer, hands_over) in [(0, true), (8000, false)] {
        let mut leader = Leader::new();
        leader.peer.delays[Part::Apply as usize] = peer;
        assert_eq!(leader.run(8000, [0, 0, 60_000]).is_some(), hands_over);
        assert!(leader.condition.stuck_for(Part::Apply).is_some());
    }
}

#[test]
fn peer_on_probation_takes_over_only_from_a_leader_that_is_long_stuck() {
    let mut leader = Leader::new();
    leader.peer.is_on_probation = true;
    leader.probes.are_snapshots_failing = true;
    assert_eq!(leader.run(60_000, [0; 3]), Some(LONG_STUCK + 250));
}

#[test]
fn each_sick_term_doubles_the_probation() {
    let mut leader = Leader::new();
    for (term, length) in [(1, 30_000), (2, 60_000), (3, 120_000)] {
        (leader.status.term, leader.probes.read_wait) = (Term(term), STUCK_READ);
        leader.run(250, [0; 3]);
        leader.probes.read_wait = 0;
        leader.run(length - 250, [0; 3]);
        assert!(leader.condition.report.is_on_probation);
        leader.run(250, [0; 3]);
        assert!(!leader.condition.report.is_on_probation);
    }
}

#[test]
fn dispute_lasts_until_a_majority_agrees() {
    let (mut leader, index) = (Leader::new(), LogIndex(8));
    let (peer, own, theirs) = (NodeId(2), 1, 2);
    leader.status.peers.get_mut(&peer).unwrap().mismatch = Some(Mismatch {
        peer,
        index,
        own,
        theirs,
    });
    for (duration, agreed, disputed) in [(1000, 7, None), (2000, 7, Some(index)), (250, 8, None)] {
        leader.status.agreed = Some(Checkpoint {
            index: LogIndex(agreed),
            digest: 1,
        });
        leader.run(duration, [0; 3]);
        assert_eq!(leader.condition.report.disputed, disputed);
    }
}

#[test]
fn inconsistent_leader_serves_only_without_a_successor() {
    for has_successor in [false, true] {
        let mut leader = Leader::new();
        leader.peer.is_fit = has_successor;
        leader.probes.verdict = Some(Verdict {
            doubt: Doubt::Inconsistent,
            index: LogIndex(1),
        });
        leader.run(250, [0; 3]);
        assert!(leader.condition.defers_reads);
        leader.run(2000, [0; 3]);
        assert_eq!(leader.condition.defers_reads, has_successor);
    }
}

#[test]
fn follower_serves_reads_as_soon_as_it_has_caught_up() {
    let mut node = Leader::new();
    (node.status.role, node.status.leader) = (Role::Follower, Some(NodeId(2)));
    node.peer.applied = LogIndex(2000 / TURN + 2);
    node.run(2000, [0; 3]);
    assert!(node.condition.defers_reads);
    node.run(250, [0; 3]);
    assert!(!node.condition.defers_reads);
}
