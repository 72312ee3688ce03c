//! Shortens the election timeout of a follower that cannot reconnect to the leader.
//!
//! A crashed process closes its connections at once, so its followers need wait only for
//! one missed heartbeat. Pre-vote still applies: a leader keeps its office while a quorum
//! hears it. A node configured for leases never shortens its timeout, because leases rely
//! on it. Any other node reports the short timeout, and a leader counts a node toward a
//! lease only if it reports at least the leader's own timeout.

use crate::raft::{Raft, ReadMode, State};
use crate::types::{Millis, NodeId};

/// Whether the leader is suspected to have crashed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspicion {
    /// Connection failures since the last message from a leader.
    pub(super) failures: u8,
    /// No suspicion before this time: a lease may rely on a promise from before a restart.
    pub(super) not_before: Millis,
}

impl Suspicion {
    /// The first failure may be a reset by a proxy; the second is a failed reconnect.
    pub(super) fn is_raised(self) -> bool {
        2 <= self.failures
    }
}

impl Raft {
    /// The shortest time for which this node refuses votes after hearing a leader.
    pub(super) fn promised_timeout(&self) -> Millis {
        let (heartbeat, full) = (
            self.config.heartbeat_interval,
            self.config.election_timeout_min,
        );
        match self.config.read_mode {
            ReadMode::Quorum => full.min(Millis(heartbeat.0 + heartbeat.0 / 2)),
            ReadMode::Lease { .. } => full,
        }
    }

    pub(super) fn suspect(&mut self, peer: NodeId) {
        let applies = matches!(self.state, State::Follower)
            && self.leader == Some(peer)
            && self.config.read_mode == ReadMode::Quorum
            && self.suspicion.not_before <= self.now;
        if !applies || self.suspicion.is_raised() {
            return;
        }
        self.suspicion.failures += 1;
        if !self.suspicion.is_raised() {
            return;
        }
        let earliest = self.now.0.max(self.heard_at.0 + self.promised_timeout().0);
        let jitter = self.rng.within(Millis(0), self.config.heartbeat_interval);
        self.election_deadline = self.election_deadline.min(Millis(earliest + jitter.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::message::Message;
    use crate::raft::stage::{Stage, config, membership};
    use crate::raft::{Config, Input};
    use crate::types::{LogIndex, Term};

    const LEADER: NodeId = NodeId(2);
    const HEARTBEAT: Message = Message::Heartbeat {
        term: Term(2),
        commit_index: LogIndex(0),
        read_context: 0,
        agreed: None,
    };

    /// A follower that hears the leader at `uptime` and then fails to reach `peer` twice.
    fn disconnected(read_mode: ReadMode, uptime: u64, peer: NodeId) -> Stage {
        let config = Config {
            read_mode,
            heartbeat_interval: Millis(100),
            election_timeout_min: Millis(500),
            election_timeout_max: Millis(1000),
            disk_stall_timeout: Millis(2000),
            ..config()
        };
        let mut stage = Stage::new(config, membership(3, 0));
        stage.now.0 += uptime;
        stage.hear(LEADER, HEARTBEAT);
        stage.step(Input::Unreachable(peer));
        stage.step(Input::Unreachable(peer));
        stage
    }

    /// How long the node waits before it campaigns, and before it grants a vote.
    fn waits(mut stage: Stage) -> (u64, u64) {
        let start = stage.now.0;
        let campaigns = stage.core.next_deadline().0 - start;
        while stage.core.trusts_leader(NodeId(3)) {
            stage.core.now.0 += 1;
        }
        (campaigns, stage.core.now.0 - start)
    }

    #[test]
    fn follower_of_a_closed_leader_waits_for_one_missed_heartbeat() {
        let stage = disconnected(ReadMode::Quorum, 500, LEADER);
        assert!(matches!(
            stage.core.heartbeat_response(0),
            Message::HeartbeatResponse {
                patience: Millis(150),
                ..
            }
        ));
        assert!(matches!(waits(stage), (150..=250, 150)));
    }

    #[test]
    fn one_reset_after_a_heartbeat_keeps_the_full_timeout() {
        let mut stage = disconnected(ReadMode::Quorum, 500, LEADER);
        stage.hear(LEADER, HEARTBEAT);
        stage.step(Input::Unreachable(LEADER));
        assert!(matches!(waits(stage), (500.., 500)));
    }

    #[test]
    fn leases_restarts_and_other_peers_keep_the_full_timeout() {
        for (read_mode, uptime, peer) in [
            (ReadMode::Lease { drift_permille: 0 }, 500, LEADER),
            (ReadMode::Quorum, 499, LEADER),
            (ReadMode::Quorum, 500, NodeId(3)),
        ] {
            let waits = waits(disconnected(read_mode, uptime, peer));
            assert!(matches!(waits, (500.., 500)), "{read_mode:?} {uptime}");
        }
    }
}
