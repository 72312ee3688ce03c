//! Removes a silent member once a joiner has proved that it has that member's address.
//!
//! Only the leader that admitted the joiner knows of the replacement. Under another leader
//! both stay members until an operator or dead server cleanup removes the old one.

use std::collections::BTreeMap;

use holdfast_node::membership::changes::objection;

use crate::membership::autopilot::is_here;
use crate::raft::{Role, Status};
use crate::types::{Member, MembershipChange, Millis, NodeId};

/// The members whose addresses joiners have claimed.
#[derive(Default)]
pub(crate) struct Replacements(BTreeMap<NodeId, Claim>);

struct Claim {
    /// The silent member's record at that time.
    silent: Member,
    joiner: NodeId,
    since: Millis,
}

impl Replacements {
    /// Notes that `joiner` is being admitted at `address`.
    pub fn note(&mut self, since: Millis, status: &Status, joiner: NodeId, address: &str) {
        for (id, member) in &status.membership.members {
            if *id != joiner && member.address == address {
                let silent = member.clone();
                let claim = Claim {
                    silent,
                    joiner,
                    since,
                };
                self.0.insert(*id, claim);
            }
        }
    }

    /// The next removal that is due. A member that answers again is never removed.
    pub fn removal(&mut self, now: Millis, status: &Status) -> Option<MembershipChange> {
        let members = &status.membership.members;
        self.0.retain(|id, claim| {
            let answered = status.peers.get(id).and_then(|peer| peer.last_contact);
            status.role == Role::Leader
                && members.get(id) == Some(&claim.silent)
                && answered < Some(claim.since)
        });
        let proved = self.0.iter().filter(|(_, claim)| {
            let (joiner, peer) = (members.get(&claim.joiner), status.peers.get(&claim.joiner));
            joiner.is_some_and(|joiner| joiner.address == claim.silent.address)
                && peer.is_some_and(|peer| is_here(now, peer))
        });
        let mut removals = proved.map(|(id, _)| MembershipChange::Remove(*id));
        removals.find(|removal| objection(now, status, std::slice::from_ref(removal)).is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::PeerStatus;
    use crate::types::Membership;

    const ADMITTED: Millis = Millis(60_000);
    const NOW: Millis = Millis(60_500);

    /// Node 1 leads the voters 1 to 3. Node 4 has joined at the address of node 3.
    fn status(answering: &[u64]) -> Status {
        let member = |id: u64| Member {
            address: format!("host:{}", id.min(3)),
            ..Member::default()
        };
        let peer = || PeerStatus {
            last_contact: Some(NOW),
            ..PeerStatus::default()
        };
        Status {
            role: Role::Leader,
            leader: Some(NodeId(1)),
            membership: Arc::new(Membership {
                voters: (1..=3).map(NodeId).collect(),
                members: (1..=4).map(|id| (NodeId(id), member(id))).collect(),
                ..Membership::default()
            }),
            peers: answering.iter().map(|id| (NodeId(*id), peer())).collect(),
            ..Status::default()
        }
    }

    #[test]
    fn silent_member_is_removed_only_for_a_joiner_that_answers() {
        for (case, looks, is_removed) in [
            ("the joiner answers", &[&[2][..], &[2, 4]][..], true),
            ("the joiner is not at that address", &[&[2]], false),
            ("no quorum would remain", &[&[4]], false),
            ("the member answered once", &[&[2, 3], &[2, 4]], false),
        ] {
            let mut replacements = Replacements::default();
            replacements.note(ADMITTED, &status(&[2]), NodeId(4), "host:3");
            let mut removal = None;
            for answering in looks {
                assert_eq!(removal, None, "{case}");
                removal = replacements.removal(NOW, &status(answering));
            }
            let expected = is_removed.then_some(MembershipChange::Remove(NodeId(3)));
            assert_eq!(removal, expected, "{case}");
        }
    }
}
