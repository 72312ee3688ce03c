//! What a leader tells its operator about voters that are gone: once when it
//! is noticed, with what to do, and once when they are back.

use std::collections::BTreeMap;

use super::autopilot::{AutopilotConfig, Stability};
use super::forecast::forecast;
use crate::raft::Status;
use crate::types::{Millis, NodeId};

/// The voters reported missing.
#[derive(Clone, Debug, Default)]
pub struct Losses(BTreeMap<NodeId, String>);

/// A line for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A voter is gone.
    Lost(String),
    /// It answers again, or votes no more.
    Over(String),
}

impl Losses {
    /// What is new since the last look. Whoever does not lead forgets.
    pub fn look(
        &mut self,
        now: Millis,
        config: &AutopilotConfig,
        status: &Status,
        memory: &Stability,
    ) -> Vec<Notice> {
        let Some(leader) = status.leader.filter(|_| !memory.members().is_empty()) else {
            self.0.clear();
            return Vec::new();
        };
        let named = |id: &NodeId| Some((*id, status.membership.members.get(id)?.name.clone()));
        let voters = status.membership.voters.iter();
        let lost = voters.filter(|id| memory.has_failed(now, config, **id));
        let lost: BTreeMap<NodeId, String> = lost.filter_map(named).collect();
        let quorum = forecast(now, leader, status, &[]).before;
        let mut notices = Vec::new();
        for (_, name) in lost.iter().filter(|(id, _)| !self.0.contains_key(id)) {
            notices.push(Notice::Lost(format!(
                "voter {name} has not responded for {}: {} of {} voters are in contact, {} more \
                 may fail; if it is permanently lost, run: holdfast operator raft remove-peer {name}",
                config.last_contact_threshold,
                quorum.voters_in_contact,
                quorum.voters,
                quorum.failure_tolerance(),
            )));
        }
        for (id, name) in self.0.iter().filter(|(id, _)| !lost.contains_key(id)) {
            let how = match status.membership.voters.contains(id) {
                true => "is responding again",
                false => "is no longer a voter",
            };
            notices.push(Notice::Over(format!("{name} {how}")));
        }
        self.0 = lost;
        notices
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::{PeerStatus, Role};
    use crate::types::{Member, Membership};

    /// Node 1 leads three voters; the third answered last at `contact`.
    fn status(now: u64, contact: u64) -> Status {
        let ids = (1..=3).map(NodeId);
        let member = |id: NodeId| Member {
            name: format!("n{}", id.0),
            ..Member::default()
        };
        let peer = |contact| PeerStatus {
            last_contact: Some(Millis(contact)),
            ..PeerStatus::default()
        };
        Status {
            role: Role::Leader,
            ready: true,
            leader: Some(NodeId(1)),
            membership: Arc::new(Membership {
                voters: ids.clone().collect(),
                members: ids.map(|id| (id, member(id))).collect(),
                ..Membership::default()
            }),
            peers: [(NodeId(2), peer(now)), (NodeId(3), peer(contact))].into(),
            ..Status::default()
        }
    }

    #[test]
    fn loss_is_told_once_with_what_to_do_and_once_when_it_is_over() {
        let config = AutopilotConfig::default();
        let (mut losses, mut memory) = (Losses::default(), Stability::default());
        let mut look = |now, status: &Status| {
            memory.observe(Millis(now), &config, status, status.leader);
            losses.look(Millis(now), &config, status, &memory)
        };
        assert_eq!(look(0, &status(0, 0)), []);
        assert_eq!(look(9_999, &status(9_999, 0)), []);
        let told = "voter n3 has not responded for 10s: 2 of 3 voters are in contact, 0 more may \
             fail; if it is permanently lost, run: holdfast operator raft remove-peer n3";
        let lost = status(10_000, 0);
        assert_eq!(look(10_000, &lost), [Notice::Lost(told.to_owned())]);
        assert_eq!(look(20_000, &status(20_000, 0)), [], "once");
        let back = [Notice::Over("n3 is responding again".to_owned())];
        assert_eq!(look(21_000, &status(21_000, 21_000)), back);
        // Another one leads.
        let mut follower = status(60_000, 0);
        follower.role = Role::Follower;
        assert_eq!(look(60_000, &follower), []);
    }
}
