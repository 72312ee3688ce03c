//! Which membership changes a leader may make, given the status of its peers.

use std::collections::BTreeMap;

use super::forecast::{forecast, is_responding};
use crate::directory::identity::node_number;
use crate::error::Error;
use crate::raft::{Role, Status};
use crate::transport::check_beside;
use crate::types::{Member, MembershipChange, Millis, NodeId};

/// A member that has responded within this time keeps its name and address.
pub const LIVE_WITHIN: Millis = Millis(5000);
/// The most entries that a member may lack when it gets a vote.
const LAG_MAX: u64 = 1000;

/// Why `changes` would cost the leader its quorum. Other roles do not object.
pub fn objection(now: Millis, status: &Status, changes: &[MembershipChange]) -> Option<String> {
    let leader = status.leader.filter(|_| status.role == Role::Leader)?;
    forecast(now, leader, status, changes).objection()
}

/// The change that admits `joiner`. `watched_since` returns since when this leader has waited for
/// a member that has never responded to it.
///
/// Returns `Refused` if a live member has the name or address, and `Busy` while that is unknown.
pub fn admission(
    now: Millis,
    status: &Status,
    joiner: &Member,
    watched_since: impl Fn(NodeId) -> Option<Millis>,
) -> Result<MembershipChange, Error> {
    if status.role != Role::Leader {
        return Err(Error::NotLeader);
    }
    let (id, name, address) = (node_number(&joiner.name), &joiner.name, &joiner.address);
    let members = &status.membership.members;
    let others = members.iter().filter(|(other, _)| **other != id);
    check_beside(address, others.clone().map(|(_, it)| it.address.as_str()))
        .map_err(|error| Error::Refused(error.to_string()))?;
    let is_recent = |at: Millis| now.0.saturating_sub(at.0) < LIVE_WITHIN.0;
    let is_live = |id| match status.peers.get(&id).and_then(|peer| peer.last_contact) {
        _ if status.leader == Some(id) => Ok(true),
        // That member has just joined, or this leader was just elected.
        None if watched_since(id).is_none_or(is_recent) => Err(Error::Busy),
        contact => Ok(contact.is_some_and(is_recent)),
    };
    for (other, member) in others.filter(|(_, it)| it.address == *address) {
        if is_live(*other)? {
            return Err(Error::Refused(format!(
                "address {address} already belongs to node {:?}, which is responding: use another \
                 cluster_addr, or remove that node first",
                member.name
            )));
        }
    }
    let (member, address) = (joiner.clone(), address.clone());
    match members.get(&id) {
        Some(known) if known.name != *name => Err(Error::Refused(format!(
            "node id {name:?} and existing node id {:?} map to the same raft id: choose another \
             node_id",
            known.name
        ))),
        Some(known) if known.incarnation == joiner.incarnation => {
            Ok(MembershipChange::SetAddress { id, address })
        }
        Some(known) if is_live(id)? => Err(Error::Refused(format!(
            "node id {name:?} is in use by a live member at {}: choose another node_id, or remove \
             that member first",
            known.address
        ))),
        _ => Ok(MembershipChange::AddLearner { id, member }),
    }
}

/// Whether a learner responds, and lacks so little that it may vote.
pub fn is_caught_up(now: Millis, status: &Status, id: NodeId) -> bool {
    status.peers.get(&id).is_some_and(|peer| {
        let lag = status.last_index.0.saturating_sub(peer.match_index.0);
        // The core refuses a promotion until the learner has acknowledged an entry in this term.
        let is_close = 0 < peer.match_index.0 && lag <= LAG_MAX;
        is_responding(now, peer) && !peer.snapshot_in_flight && is_close
    })
}

/// Address updates for the responding members whose advertised address differs
/// from the membership's. They form one change: no step of a swap is valid alone.
/// A member takes another's address only if that one moves too, or has failed.
pub fn moved_addresses(
    now: Millis,
    status: &Status,
    advertised: &BTreeMap<NodeId, String>,
    has_failed: impl Fn(NodeId) -> bool,
) -> Option<Vec<MembershipChange>> {
    let leads = status.role == Role::Leader && status.ready;
    if !leads || status.membership.is_joint() {
        return None;
    }
    let members = &status.membership.members;
    let mut moves = advertised.clone();
    moves.retain(|id, address| {
        let responds = status
            .peers
            .get(id)
            .is_some_and(|peer| is_responding(now, peer));
        let is_new = members.get(id).is_some_and(|it| it.address != *address);
        is_new && (responds || status.leader == Some(*id))
    });
    let is_blocked = |moves: &BTreeMap<NodeId, String>, id: NodeId, address: &str| {
        let others = members.iter().filter(|(other, _)| **other != id);
        let mut others =
            others.map(|(id, it)| (*id, moves.get(id).unwrap_or(&it.address).as_str()));
        check_beside(address, others.clone().map(|(_, at)| at)).is_err()
            || others.any(|(other, at)| at == address && !has_failed(other))
    };
    // A blocked member keeps its old address, which may block another move.
    while let Some((&id, _)) = moves.iter().find(|(id, to)| is_blocked(&moves, **id, to)) {
        moves.remove(&id);
    }
    let change = |(id, address)| MembershipChange::SetAddress { id, address };
    (!moves.is_empty()).then(|| moves.into_iter().map(change).collect())
}

/// Moves leadership away from a node whose disk is nearly full. Holds since when it could.
#[derive(Default)]
pub struct FullDisk(Option<Millis>);

impl FullDisk {
    /// The leader first waits for two pings, which show whether the others are full too.
    pub fn successor(
        &mut self,
        now: Millis,
        status: &Status,
        has_space: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let voter = voter_with_space(now, status, has_space);
        self.0 = voter.and(self.0.or(Some(now)));
        voter.filter(|_| self.0.is_some_and(|since| since.0 + 2500 <= now.0))
    }
}

/// For a leader without disk space: the most advanced voter that responds and has space.
fn voter_with_space(
    now: Millis,
    status: &Status,
    has_space: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let leads = status.role == Role::Leader && status.ready;
    status.leader.filter(|own| leads && !has_space(*own))?;
    let voters = (status.peers.iter()).filter(|(id, _)| status.membership.voters.contains(id));
    let fit = voters.filter(|(id, peer)| is_responding(now, peer) && has_space(**id));
    Some(*fit.max_by_key(|(_, peer)| peer.match_index)?.0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::PeerStatus;
    use crate::types::{Incarnation, LogIndex, Membership};

    /// A leader of four voters, the fourth of which is dead.
    fn four() -> Status {
        let numbers = (1..=4).map(NodeId);
        let membership = Membership {
            voters: numbers.clone().collect(),
            members: numbers.map(|id| (id, Member::default())).collect(),
            ..Membership::default()
        };
        let peer = |contact| PeerStatus {
            last_contact: Some(Millis(contact)),
            ..PeerStatus::default()
        };
        Status {
            role: Role::Leader,
            ready: true,
            leader: Some(NodeId(1)),
            membership: Arc::new(membership),
            peers: [
                (NodeId(2), peer(60_000)),
                (NodeId(3), peer(60_000)),
                (NodeId(4), peer(1000)),
            ]
            .into(),
            ..Status::default()
        }
    }

    #[test]
    fn member_is_not_caught_up_before_its_first_acknowledgement() {
        let (now, id, mut status) = (Millis(60_000), NodeId(2), four());
        for (index, expected) in [(0, false), (1, true)] {
            status.peers.get_mut(&id).expect("a peer").match_index = LogIndex(index);
            assert_eq!(is_caught_up(now, &status, id), expected, "at {index}");
        }
    }

    #[test]
    fn full_leader_yields_to_a_live_voter_with_space() {
        let mut status = four();
        let successor = |status: &Status, full: &[u64]| {
            voter_with_space(Millis(60_000), status, |id| !full.contains(&id.0))
        };
        assert_eq!(successor(&status, &[]), None, "it has space itself");
        assert_eq!(successor(&status, &[1, 2]), Some(NodeId(3)));
        assert_eq!(successor(&status, &[1, 2, 3]), None, "the fourth is dead");
        let further = status.peers.get_mut(&NodeId(2)).expect("a peer");
        further.match_index = LogIndex(9);
        assert_eq!(successor(&status, &[1]), Some(NodeId(2)));
        status.role = Role::Follower;
        assert_eq!(successor(&status, &[1]), None);
    }

    #[test]
    fn change_is_checked_against_the_membership_that_it_is_made_from() {
        let now = Millis(60_000);
        let mut status = four();
        let remove = |id| [MembershipChange::Remove(NodeId(id))];
        assert_eq!(objection(now, &status, &remove(2)), None);
        assert_eq!(objection(now, &status, &remove(3)), None);
        Arc::make_mut(&mut status.membership)
            .voters
            .remove(&NodeId(2));
        assert!(objection(now, &status, &remove(3)).is_some());
        assert_eq!(objection(now, &status, &remove(4)), None, "the dead one");
        status.role = Role::Follower;
        assert_eq!(objection(now, &status, &remove(3)), None, "not its to say");
    }

    /// Member `n` is recorded at `host:n`; `ports` are what members advertise.
    fn moving(ports: &[(u64, u64)]) -> (Status, BTreeMap<NodeId, String>) {
        let mut status = four();
        for (id, member) in &mut Arc::make_mut(&mut status.membership).members {
            member.address = format!("host:{}", id.0);
        }
        status.committed_membership = Arc::clone(&status.membership);
        let address = |&(id, port)| (NodeId(id), format!("host:{port}"));
        (status, ports.iter().map(address).collect())
    }

    #[test]
    fn addresses_move_together_unless_a_live_member_keeps_one() {
        for (case, ports, is_recorded) in [
            ("unused address", &[(2, 9)][..], true),
            ("swap", &[(2, 3), (3, 2)], true),
            ("rotation with the leader", &[(1, 2), (2, 3), (3, 1)], true),
            ("address of a failed member", &[(2, 4)], true),
            ("unchanged", &[(2, 2)], false),
            ("silent member", &[(4, 9)], false),
            ("address of a live member", &[(2, 3)], false),
            ("chain ending at a live member", &[(1, 2), (2, 3)], false),
        ] {
            let (mut status, advertised) = moving(ports);
            let moved = |status: &Status| {
                moved_addresses(Millis(60_000), status, &advertised, |id| id.0 == 4)
            };
            let change = |(id, address)| MembershipChange::SetAddress { id, address };
            let all = advertised.clone().into_iter().map(change).collect();
            assert_eq!(moved(&status), is_recorded.then_some(all), "{case}");
            Arc::make_mut(&mut status.membership).voters_outgoing = [NodeId(1)].into();
            assert_eq!(moved(&status), None, "{case} during joint consensus");
        }
    }

    fn member(name: &str, address: &str, incarnation: u64) -> (NodeId, Member) {
        let member = Member {
            name: name.into(),
            address: address.into(),
            incarnation: Incarnation(incarnation),
            non_voter: false,
        };
        (node_number(name), member)
    }

    /// Leader n1, and n2 that answered at this time if ever.
    fn two(answered: Option<u64>) -> Status {
        let membership = Membership {
            members: [member("n1", "a:1", 1), member("n2", "b:1", 2)].into(),
            ..Membership::default()
        };
        let peer = PeerStatus {
            last_contact: answered.map(Millis),
            ..PeerStatus::default()
        };
        Status {
            role: Role::Leader,
            ready: true,
            leader: Some(node_number("n1")),
            membership: Arc::new(membership),
            peers: [(node_number("n2"), peer)].into(),
            ..Status::default()
        }
    }

    fn joiner(name: &str, address: &str, incarnation: u64) -> Member {
        member(name, address, incarnation).1
    }

    /// What a leader says at `now` that has watched its members since 0.
    fn admit(now: u64, joiner: &Member) -> Result<MembershipChange, Error> {
        admit_beside(&two(Some(1000)), now, joiner)
    }

    fn admit_beside(status: &Status, now: u64, joiner: &Member) -> Result<MembershipChange, Error> {
        admission(Millis(now), status, joiner, |_| Some(Millis(0)))
    }

    #[test]
    fn new_node_becomes_a_learner() {
        let change = admit(1000, &joiner("n3", "c:1", 3)).unwrap();
        assert!(
            matches!(change, MembershipChange::AddLearner { id, .. } if id == node_number("n3"))
        );
    }

    #[test]
    fn name_of_a_live_member_is_refused() {
        let error = admit(2000, &joiner("n2", "c:1", 9)).unwrap_err();
        assert!(error.to_string().contains("b:1"), "{error}");
    }

    #[test]
    fn name_of_a_silent_member_is_taken_over() {
        let change = admit(60_000, &joiner("n2", "c:1", 9)).unwrap();
        assert!(matches!(change, MembershipChange::AddLearner { .. }));
    }

    // Two joiners of one name: the second must not push out the first, which
    // was told that it is a member and is about to start.
    #[test]
    fn name_of_a_member_that_has_not_answered_yet_is_kept_for_a_while() {
        let taker = joiner("n2", "c:1", 9);
        let silent = two(None);
        let early = admit_beside(&silent, 4999, &taker);
        assert!(matches!(early, Err(Error::Busy)));
        assert!(admit_beside(&silent, 5000, &taker).is_ok());
        // The leader has not even looked since it came in.
        let unseen = admission(Millis(60_000), &silent, &taker, |_| None);
        assert!(matches!(unseen, Err(Error::Busy)));
    }

    #[test]
    fn name_of_the_leader_is_refused_however_silent() {
        assert!(admit(60_000, &joiner("n1", "c:1", 9)).is_err());
    }

    #[test]
    fn same_directory_at_another_address_moves() {
        let change = admit(1000, &joiner("n2", "c:1", 2)).unwrap();
        assert!(matches!(change, MembershipChange::SetAddress { address, .. } if address == "c:1"));
    }

    #[test]
    fn address_that_members_cannot_dial_is_refused() {
        for address in ["127.0.0.1:1", "localhost:1", "0.0.0.0:1", "nonsense"] {
            let error = admit(60_000, &joiner("n3", address, 3)).unwrap_err();
            assert!(error.to_string().contains(address), "{error}");
        }
    }

    #[test]
    fn address_of_another_member_is_refused_until_that_member_is_silent() {
        let taker = joiner("n3", "b:1", 3);
        let error = admit(2000, &taker).unwrap_err();
        assert!(error.to_string().contains("\"n2\""), "{error}");
        let unheard = admit_beside(&two(None), 4999, &taker);
        assert!(matches!(unheard, Err(Error::Busy)));
        assert!(admit(60_000, &taker).is_ok());
        assert!(
            admit(60_000, &joiner("n3", "a:1", 3)).is_err(),
            "the leader"
        );
    }

    #[test]
    fn only_the_leader_admits() {
        let follower = Status {
            role: Role::Follower,
            ..two(None)
        };
        let answer = admit_beside(&follower, 60_000, &joiner("n3", "c:1", 3));
        assert!(matches!(answer, Err(Error::NotLeader)));
    }
}
