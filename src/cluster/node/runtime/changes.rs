//! Membership changes as the raft thread judges them, right before the core
//! makes them.

use std::collections::BTreeMap;

use crate::membership::autopilot::{Stability, is_here};
use crate::membership::forecast::forecast;
use crate::peer::check_beside;
use crate::physical::{JoinRequest, PhysicalError};
use crate::raft::{Role, Status};
use crate::types::{Incarnation, Member, MembershipChange, Millis, NodeId};

use crate::node::data::identity::node_number;

/// Why the leader would lose its quorum by these changes, as it stands at
/// `now`. Whoever does not lead has nothing to object.
pub(crate) fn objection(
    now: Millis,
    status: &Status,
    changes: &[MembershipChange],
) -> Option<String> {
    let leader = status.leader.filter(|_| status.role == Role::Leader)?;
    forecast(now, leader, status, changes).objection()
}

/// What the policy does to the members, for the log.
pub(crate) fn told(status: &Status, changes: &[MembershipChange]) -> String {
    let name = |id: &NodeId| match status.membership.members.get(id) {
        Some(member) => member.name.clone(),
        None => "a former member".to_owned(),
    };
    let told = changes.iter().map(|change| match change {
        MembershipChange::AddLearner { member, .. } => {
            format!("add {} as a non-voter", member.name)
        }
        MembershipChange::Promote(id) => format!("promote {}", name(id)),
        MembershipChange::Demote(id) => format!("demote {}", name(id)),
        MembershipChange::StandBy(id) => format!("demote {} to a standby non-voter", name(id)),
        MembershipChange::Remove(id) => format!("remove dead server {}", name(id)),
        MembershipChange::SetAddress { id, address } => {
            format!("change the address of {} to {address}", name(id))
        }
    });
    told.collect::<Vec<_>>().join(", ")
}

/// What admitting `joiner` amounts to, on the leader.
///
/// # Errors
/// `NotLeader`; `Refused`, naming who is in the way; `Busy` while a member of
/// the same name or address may still show that it lives.
pub(crate) fn admission(
    now: Millis,
    status: &Status,
    memory: &Stability,
    joiner: &JoinRequest,
) -> Result<MembershipChange, PhysicalError> {
    if status.role != Role::Leader {
        return Err(PhysicalError::NotLeader);
    }
    let refused = |reason: String| Err(PhysicalError::Refused { reason });
    let id = node_number(&joiner.node_id);
    let incarnation = Incarnation(joiner.incarnation);
    let members = &status.membership.members;
    let others = members.iter().filter(|(other, _)| **other != id);
    let others = others.map(|(_, member)| member.address.as_str());
    if let Err(error) = check_beside(&joiner.cluster_address, others) {
        return refused(error.to_string());
    }
    let contact = |id| status.peers.get(&id).and_then(|peer| peer.last_contact);
    let is_recent = |at: Millis| now.0.saturating_sub(at.0) < LIVE_WITHIN.0;
    for (other, member) in members {
        if *other == id || member.address != joiner.cluster_address {
            continue;
        }
        if status.leader == Some(*other) || contact(*other).is_some_and(is_recent) {
            return refused(format!(
                "address {} already belongs to node {:?}, which is responding: use another \
                 cluster_addr, or remove that node first",
                joiner.cluster_address, member.name
            ));
        }
        if contact(*other).is_none() && is_recent(watched_since(now, memory, *other)) {
            return Err(PhysicalError::Busy);
        }
    }
    let answered = contact(id);
    match members.get(&id) {
        Some(present) if present.name != joiner.node_id => refused(format!(
            "node id {:?} and existing node id {:?} map to the same raft id: choose another \
             node_id",
            joiner.node_id, present.name
        )),
        Some(present) if present.incarnation == incarnation => Ok(MembershipChange::SetAddress {
            id,
            address: joiner.cluster_address.clone(),
        }),
        Some(present) if status.leader == Some(id) || answered.is_some_and(is_recent) => {
            refused(format!(
                "node id {:?} is in use by a live member at {}: choose another node_id, \
                 or remove that member first",
                joiner.node_id, present.address
            ))
        }
        // It came in a moment ago, or this leader did.
        Some(_) if answered.is_none() && is_recent(watched_since(now, memory, id)) => {
            Err(PhysicalError::Busy)
        }
        _ => Ok(MembershipChange::AddLearner {
            id,
            member: Member {
                name: joiner.node_id.clone(),
                address: joiner.cluster_address.clone(),
                incarnation,
                non_voter: joiner.non_voter,
            },
        }),
    }
}

/// Since when a leader has listened for a member that never answered it.
fn watched_since(now: Millis, memory: &Stability, id: NodeId) -> Millis {
    let health = memory.members().get(&id);
    health.map_or(now, |health| health.alive_at)
}

/// Address updates for the responding members whose advertised address differs
/// from the membership's. They form one change: no step of a swap is valid alone.
/// A member takes another's address only if that one moves too, or has failed.
pub(crate) fn moved_addresses(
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
        let responds = status.peers.get(id).is_some_and(|peer| is_here(now, peer));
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

/// Who should lead instead of a leader whose disk takes no more: the voter that
/// lacks least, of those that answer and have room.
pub(crate) fn roomier_voter(
    now: Millis,
    status: &Status,
    has_room: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let leads = status.role == Role::Leader && status.ready;
    status.leader.filter(|own| leads && !has_room(*own))?;
    let voters = &status.membership.voters;
    let fit = status
        .peers
        .iter()
        .filter(|(id, peer)| voters.contains(id) && is_here(now, peer) && has_room(**id));
    fit.max_by_key(|(_, peer)| peer.match_index)
        .map(|(id, _)| *id)
}

/// A member heard of within this time is live.
pub(crate) const LIVE_WITHIN: Millis = Millis(5000);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::membership::AutopilotConfig;
    use crate::membership::picture::picture;
    use crate::raft::PeerStatus;
    use crate::types::{LogIndex, Membership};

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
    fn full_leader_makes_way_for_a_living_voter_with_room() {
        let mut status = four();
        let heir = |status: &Status, full: &[u64]| {
            roomier_voter(Millis(60_000), status, |id| !full.contains(&id.0))
        };
        assert_eq!(heir(&status, &[]), None, "it has room itself");
        assert_eq!(heir(&status, &[1, 2]), Some(NodeId(3)));
        assert_eq!(heir(&status, &[1, 2, 3]), None, "the fourth is dead");
        let further = status.peers.get_mut(&NodeId(2)).expect("a peer");
        further.match_index = LogIndex(9);
        assert_eq!(heir(&status, &[1]), Some(NodeId(2)));
        status.role = Role::Follower;
        assert_eq!(heir(&status, &[1]), None);
    }

    #[test]
    fn change_is_judged_by_the_membership_that_it_is_made_from() {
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

    #[test]
    fn member_is_unhealthy_until_its_address_is_committed() {
        for (ports, healthy) in [([(2, 2), (3, 3)], 3), ([(2, 3), (3, 2)], 1)] {
            let (status, advertised) = moving(&ports);
            let (config, mut memory) = (AutopilotConfig::default(), Stability::default());
            memory.set_addresses(advertised);
            let state = picture(Millis(60_000), &config, NodeId(1), &status, &memory);
            assert_eq!(
                state.servers.iter().filter(|it| it.healthy).count(),
                healthy
            );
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

    fn joiner(name: &str, address: &str, incarnation: u64) -> JoinRequest {
        JoinRequest {
            node_id: name.into(),
            cluster_address: address.into(),
            incarnation,
            non_voter: false,
        }
    }

    /// What a leader says at `now` that has watched its members since 0.
    fn admit(now: u64, joiner: &JoinRequest) -> Result<MembershipChange, PhysicalError> {
        admit_beside(&two(Some(1000)), now, joiner)
    }

    fn admit_beside(
        status: &Status,
        now: u64,
        joiner: &JoinRequest,
    ) -> Result<MembershipChange, PhysicalError> {
        let config = AutopilotConfig::default();
        let mut memory = Stability::default();
        memory.observe(Millis(0), &config, status, status.leader);
        admission(Millis(now), status, &memory, joiner)
    }

    #[test]
    fn stranger_becomes_a_learner() {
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
        assert!(matches!(early, Err(PhysicalError::Busy)));
        assert!(admit_beside(&silent, 5000, &taker).is_ok());
        // The leader has not even looked since it came in.
        let unseen = admission(Millis(60_000), &silent, &Stability::default(), &taker);
        assert!(matches!(unseen, Err(PhysicalError::Busy)));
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
        assert!(matches!(unheard, Err(PhysicalError::Busy)));
        assert!(admit(60_000, &taker).is_ok());
        assert!(
            admit(60_000, &joiner("n3", "a:1", 3)).is_err(),
            "the leader"
        );
    }

    #[test]
    fn only_the_leader_lets_anybody_in() {
        let follower = Status {
            role: Role::Follower,
            ..two(None)
        };
        let answer = admit_beside(&follower, 60_000, &joiner("n3", "c:1", 3));
        assert!(matches!(answer, Err(PhysicalError::NotLeader)));
    }
}
