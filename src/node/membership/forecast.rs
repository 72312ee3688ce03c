//! Predicts the effect of a membership change on the quorum.

use crate::raft::{PeerStatus, Status};
use crate::types::{MembershipChange, Millis, NodeId};

/// A few heartbeats at the slowest setting: the interval is between 100 ms and 1 s.
pub const RESPONDING_WITHIN: Millis = Millis(2500);

/// Whether the peer has responded to the leader recently.
#[must_use]
pub fn is_responding(now: Millis, peer: &PeerStatus) -> bool {
    let silence = |contact: Millis| now.0.saturating_sub(contact.0);
    peer.last_contact
        .is_some_and(|contact| silence(contact) < RESPONDING_WITHIN.0)
}

/// A set of voters, and how far it is from losing its majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quorum {
    /// All voters.
    pub voters: usize,
    /// The leader, and the voters that have responded to it recently.
    pub voters_in_contact: usize,
}

impl Quorum {
    /// The size of a majority.
    #[must_use]
    pub fn needed(self) -> usize {
        self.voters / 2 + 1
    }

    /// Whether a majority is in contact.
    #[must_use]
    pub fn holds(self) -> bool {
        self.needed() <= self.voters_in_contact
    }

    /// How many more voters may fail without a loss of quorum.
    #[must_use]
    pub fn failure_tolerance(self) -> usize {
        self.voters_in_contact.saturating_sub(self.needed())
    }
}

/// The quorum now and after a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The current quorum.
    pub before: Quorum,
    /// The quorum after the change.
    pub after: Quorum,
}

impl Forecast {
    /// Whether more voters may fail afterwards than now.
    #[must_use]
    pub fn gains(self) -> bool {
        self.before.failure_tolerance() < self.after.failure_tolerance()
    }

    /// The reason, if any, to refuse the change unless it is forced.
    #[must_use]
    pub fn objection(self) -> Option<String> {
        if self.after.holds() || self.before == self.after {
            return None;
        }
        Some(format!(
            "the cluster would lose its quorum: {} of {} voters would be in contact, {} are needed",
            self.after.voters_in_contact,
            self.after.voters,
            self.after.needed()
        ))
    }
}

/// The combined effect of `changes`, given the leader's contacts at `now`. A change that is still
/// in joint consensus counts as complete.
#[must_use]
pub fn forecast(
    now: Millis,
    leader: NodeId,
    status: &Status,
    changes: &[MembershipChange],
) -> Forecast {
    let mut voters = status.membership.voters.clone();
    let responds = |peer| is_responding(now, peer);
    let in_contact = |id: &&NodeId| **id == leader || status.peers.get(id).is_some_and(responds);
    let count = |voters: &std::collections::BTreeSet<NodeId>| Quorum {
        voters: voters.len(),
        voters_in_contact: voters.iter().filter(in_contact).count(),
    };
    let before = count(&voters);
    for change in changes {
        match change {
            MembershipChange::Promote(id) => drop(voters.insert(*id)),
            MembershipChange::Demote(id)
            | MembershipChange::StandBy(id)
            | MembershipChange::Remove(id) => drop(voters.remove(id)),
            MembershipChange::AddLearner { .. } | MembershipChange::SetAddress { .. } => {}
        }
    }
    Forecast {
        before,
        after: count(&voters),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::types::Membership;

    const NOW: Millis = Millis(60_000);

    /// Node 1 leads `voters`.
    fn check(
        voters: &[u64],
        responding: &[u64],
        change: &MembershipChange,
        before: (usize, usize),
        after: (usize, usize),
    ) -> Forecast {
        let membership = Membership {
            voters: voters.iter().copied().map(NodeId).collect(),
            ..Membership::default()
        };
        let peer = |id: &u64| {
            let peer = PeerStatus {
                last_contact: Some(NOW),
                ..PeerStatus::default()
            };
            (NodeId(*id), peer)
        };
        let status = Status {
            membership: Arc::new(membership),
            peers: responding.iter().map(peer).collect(),
            ..Status::default()
        };
        let found = forecast(NOW, NodeId(1), &status, std::slice::from_ref(change));
        let quorum = |(voters, voters_in_contact)| Quorum {
            voters,
            voters_in_contact,
        };
        let (before, after) = (quorum(before), quorum(after));
        assert_eq!(found, Forecast { before, after });
        found
    }

    #[test]
    fn removal_from_a_healthy_cluster_only_lowers_tolerance() {
        let remove = MembershipChange::Remove(NodeId(3));
        let forecast = check(&[1, 2, 3], &[2, 3], &remove, (3, 3), (2, 2));
        assert_eq!(forecast.before.failure_tolerance(), 1);
        assert_eq!(forecast.after.failure_tolerance(), 0);
        assert_eq!(forecast.objection(), None);
    }

    #[test]
    fn removal_of_a_live_voter_beside_a_dead_one_is_refused() {
        let remove = MembershipChange::Remove(NodeId(2));
        let forecast = check(&[1, 2, 3], &[2], &remove, (3, 2), (2, 1));
        assert_eq!(
            forecast.objection().as_deref(),
            Some(
                "the cluster would lose its quorum: 1 of 2 voters would be in contact, \
                 2 are needed"
            )
        );
        let remove = MembershipChange::Remove(NodeId(3));
        let forecast = check(&[1, 2, 3], &[2], &remove, (3, 2), (2, 2));
        assert_eq!(forecast.objection(), None, "the dead one may go");
    }

    #[test]
    fn promotion_of_a_silent_learner_is_refused() {
        let promote = MembershipChange::Promote(NodeId(2));
        assert!(
            check(&[1], &[], &promote, (1, 1), (2, 1))
                .objection()
                .is_some()
        );
        assert!(
            check(&[1], &[2], &promote, (1, 1), (2, 2))
                .objection()
                .is_none()
        );
    }

    #[test]
    fn last_voter_cannot_be_demoted() {
        let demote = MembershipChange::Demote(NodeId(1));
        assert!(
            check(&[1], &[], &demote, (1, 1), (0, 0))
                .objection()
                .is_some()
        );
    }

    #[test]
    fn change_without_effect_is_never_refused() {
        let remove = MembershipChange::Remove(NodeId(9));
        assert!(
            check(&[1, 2, 3], &[], &remove, (3, 1), (3, 1))
                .objection()
                .is_none()
        );
    }
}
