//! Detects that this incarnation was removed from its cluster.
//!
//! The core knows members by id, and a joiner that replays the log sees the removal of earlier
//! incarnations with its name. A removal therefore counts only after a committed membership that
//! named this incarnation.

use std::sync::Arc;

use crate::raft::{Recovered, Status};
use crate::transport::MembershipProof;
use crate::types::{EntryPayload, Incarnation, LogIndex, Membership, NodeId};

pub struct Removal {
    own: (NodeId, Incarnation),
    /// The index of the newest committed membership that named this incarnation.
    member_at: Option<LogIndex>,
    /// The index of the newest one without it that a peer has sent.
    excluded_at: Option<LogIndex>,
    /// An incarnation never becomes a member again.
    pub is_removed: bool,
}

impl Removal {
    /// `member_since` is the index that the leader granted at the join, or 0.
    pub fn recover(own: (NodeId, Incarnation), member_since: LogIndex, log: &Recovered) -> Self {
        let mut removal = Self {
            own,
            member_at: Some(member_since).filter(|at| LogIndex(0) < *at),
            excluded_at: None,
            is_removed: false,
        };
        if let Some(meta) = &log.snapshot {
            removal.note(meta.membership_index, &meta.membership);
        }
        for entry in (log.entries.iter()).take_while(|it| it.index <= log.hard_state.commit_index) {
            if let EntryPayload::Membership(membership) = &entry.payload {
                removal.note(entry.index, membership);
            }
        }
        removal
    }

    /// Follows the core. Returns the index of the removal when it first detects one.
    pub fn observe(&mut self, status: &Status) -> Option<LogIndex> {
        let index = status.committed_membership_index;
        let committed = &status.committed_membership;
        self.note(index, committed);
        let in_log = (status.removed && !self.is_in(committed)).then_some(index);
        let index = in_log.max(self.excluded_at)?;
        let is_new = !self.is_removed && self.member_at? < index;
        self.is_removed |= is_new;
        is_new.then_some(index)
    }

    /// Takes a committed membership from a peer. If it excludes this incarnation, returns it
    /// without this id, because the core does not tell incarnations apart.
    pub fn check(&mut self, mut proof: MembershipProof) -> Option<MembershipProof> {
        if proof.index <= self.member_at? || self.is_in(&proof.membership) {
            return None;
        }
        self.excluded_at = self.excluded_at.max(Some(proof.index));
        let (id, membership) = (&self.own.0, Arc::make_mut(&mut proof.membership));
        membership.members.remove(id);
        membership.voters.remove(id);
        membership.voters_outgoing.remove(id);
        membership.learners.remove(id);
        membership.learners_next.remove(id);
        Some(proof)
    }

    fn note(&mut self, index: LogIndex, committed: &Membership) {
        if self.is_in(committed) {
            self.member_at = self.member_at.max(Some(index));
        }
    }

    fn is_in(&self, membership: &Membership) -> bool {
        (membership.members.get(&self.own.0)).is_some_and(|it| it.incarnation == self.own.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, HardState, Member, Term};

    fn membership(members: &[(u64, u64)]) -> Membership {
        let member = |incarnation: &u64| Member {
            incarnation: Incarnation(*incarnation),
            ..Member::default()
        };
        Membership {
            voters: members.iter().map(|(id, _)| NodeId(*id)).collect(),
            members: members
                .iter()
                .map(|(id, incarnation)| (NodeId(*id), member(incarnation)))
                .collect(),
            ..Membership::default()
        }
    }

    fn recovered(commit: u64, entries: &[(u64, &[(u64, u64)])]) -> Recovered {
        let entry = |(index, members): &(u64, &[(u64, u64)])| Entry {
            index: LogIndex(*index),
            term: Term(1),
            payload: EntryPayload::Membership(Arc::new(membership(members))),
        };
        Recovered {
            hard_state: HardState {
                commit_index: LogIndex(commit),
                ..HardState::default()
            },
            entries: entries.iter().map(entry).collect(),
            ..Recovered::default()
        }
    }

    fn removal(recovered: &Recovered) -> Removal {
        admitted(LogIndex(0), recovered)
    }

    fn admitted(member_since: LogIndex, recovered: &Recovered) -> Removal {
        Removal::recover((NodeId(2), Incarnation(20)), member_since, recovered)
    }

    fn status(index: u64, members: &[(u64, u64)]) -> Status {
        Status {
            committed_membership_index: LogIndex(index),
            committed_membership: Arc::new(membership(members)),
            removed: !members.iter().any(|(id, _)| *id == 2),
            ..Status::default()
        }
    }

    fn is_removed(removal: &mut Removal, status: &Status) -> bool {
        removal.observe(status);
        removal.is_removed
    }

    fn proof(index: u64, members: &[(u64, u64)]) -> MembershipProof {
        MembershipProof {
            index: LogIndex(index),
            membership: Arc::new(membership(members)),
        }
    }

    #[test]
    fn removal_of_an_earlier_incarnation_does_not_count() {
        let mut joiner = removal(&recovered(0, &[]));
        assert!(!is_removed(&mut joiner, &status(3, &[(1, 10), (2, 19)])));
        assert!(!is_removed(&mut joiner, &status(5, &[(1, 10)])));
        assert_eq!(joiner.check(proof(5, &[(1, 10)])), None);
        assert!(!is_removed(&mut joiner, &status(7, &[(1, 10), (2, 20)])));
        // A peer that lags behind the join proves nothing.
        assert_eq!(joiner.check(proof(5, &[(1, 10)])), None);
        assert!(!is_removed(&mut joiner, &status(7, &[(1, 10), (2, 20)])));
        assert!(joiner.check(proof(9, &[(1, 10)])).is_some());
        assert!(is_removed(&mut joiner, &status(9, &[(1, 10)])));
    }

    // The response to its first join was lost. It was removed, and admitted again.
    #[test]
    fn removal_before_the_join_does_not_count() {
        let mut joiner = admitted(LogIndex(7), &recovered(0, &[]));
        assert!(!is_removed(&mut joiner, &status(3, &[(1, 10), (2, 20)])));
        assert!(!is_removed(&mut joiner, &status(5, &[(1, 10)])));
        assert_eq!(joiner.check(proof(5, &[(1, 10)])), None);
        assert!(!is_removed(&mut joiner, &status(7, &[(1, 10), (2, 20)])));
        assert!(is_removed(&mut joiner, &status(9, &[(1, 10)])));
    }

    #[test]
    fn only_committed_memberships_make_a_member() {
        let log: &[(u64, &[(u64, u64)])] = &[(3, &[(1, 10)]), (7, &[(1, 10), (2, 20)])];
        let mut early = removal(&recovered(5, log));
        assert!(!is_removed(&mut early, &status(3, &[(1, 10)])));
        let mut member = removal(&recovered(7, log));
        assert!(is_removed(&mut member, &status(9, &[(1, 10)])));
    }

    #[test]
    fn replaced_directory_is_out_for_the_core() {
        let log: &[(u64, &[(u64, u64)])] = &[(3, &[(1, 10), (2, 20)])];
        let mut former = removal(&recovered(3, log));
        let seen = former.check(proof(8, &[(1, 10), (2, 21)])).unwrap();
        assert_eq!(*seen.membership, membership(&[(1, 10)]));
        assert_eq!(former.check(proof(8, &[(1, 10), (2, 20)])), None);
    }
}
