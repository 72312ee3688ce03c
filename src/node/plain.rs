//! The extension and the membership policy of a state machine that has none of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::Error;
use crate::extension::{Extension, Workers};
use crate::machine::StateMachine;
use crate::membership::changes::{FullDisk, LIVE_WITHIN, admission, is_caught_up, moved_addresses};
use crate::membership::policy::{Control, Policy};
use crate::monitor::Monitor;
use crate::peers::Peers;
use crate::raft::{Role, Status};
use crate::session::Session;
use crate::types::{Incarnation, LogIndex, Member, MembershipChange, Millis, NodeId, Term};

/// A joiner gets its vote once it has applied what was committed at most this long ago. A lag in entries
/// alone would overlook large entries on a slow link.
const LAG_MAX: Millis = Millis(2000);

/// Holds the function that makes an empty state machine.
pub struct Plain<F>(pub F);

impl<M: StateMachine, F: Fn() -> M + Send + Sync> Extension<M> for Plain<F> {
    fn machine(&self) -> M {
        self.0()
    }

    fn start(&self, session: &Arc<Session<M>>) -> Workers {
        workers(session)
    }
}

pub fn workers<M: StateMachine>(session: &Session<M>) -> Workers {
    Workers {
        policy: Box::new(Promoter {
            peers: Arc::clone(&session.peers),
            monitor: Arc::clone(&session.monitor),
            full_disk: FullDisk::default(),
            watched: BTreeMap::new(),
            target: (LogIndex(0), Millis(0)),
        }),
        healer: None,
        upkeep: Box::new(|| {}),
    }
}

/// Promotes joiners, records new addresses and moves leadership off a full disk. It removes no member.
struct Promoter {
    peers: Arc<dyn Peers>,
    monitor: Arc<Monitor>,
    full_disk: FullDisk,
    /// Since when this node has been the leader of each member.
    watched: BTreeMap<(Term, NodeId, Incarnation), Millis>,
    /// The index that a joiner must have, and until when.
    target: (LogIndex, Millis),
}

impl Promoter {
    fn watched_since(&self, status: &Status, id: NodeId) -> Option<Millis> {
        let incarnation = status.membership.members.get(&id)?.incarnation;
        self.watched.get(&(status.term, id, incarnation)).copied()
    }
}

impl Policy for Promoter {
    fn review(&mut self, now: Millis, raft: &mut dyn Control) {
        let status = raft.status();
        if status.role != Role::Leader {
            return;
        }
        let membership = &status.membership;
        let keys = (membership.members.iter()).map(|(id, it)| (status.term, *id, it.incarnation));
        self.watched = (keys.map(|key| (key, *self.watched.get(&key).unwrap_or(&now)))).collect();
        if self.target.1 <= now {
            self.target = (status.commit_index, Millis(now.0 + LAG_MAX.0));
        }
        let (reports, least) = (
            self.monitor.health.reports(),
            self.target.0.max(status.membership_index),
        );
        let may_vote = |id: &&NodeId| {
            membership.members.get(id).is_some_and(|it| !it.non_voter)
                && is_caught_up(now, &status, **id)
                && least <= status.peers[id].match_index
                && reports.has_applied(**id, least)
        };
        let has_failed = |id| {
            let contact = status.peers.get(&id).and_then(|it| it.last_contact);
            let since = contact.or(self.watched_since(&status, id));
            status.leader != Some(id) && since.is_some_and(|at| at.0 + LIVE_WITHIN.0 <= now.0)
        };
        if let Some(moves) =
            moved_addresses(now, &status, &self.peers.addresses(membership), has_failed)
        {
            raft.change(moves, "a member advertises a new address");
        }
        if let Some(id) = membership.learners.iter().find(may_vote) {
            raft.change(vec![MembershipChange::Promote(*id)], "a joiner caught up");
        }
        let may_lead = |id| {
            status.leader == Some(id) || is_caught_up(now, &status, id) && !reports.is_stuck(id)
        };
        let has_space = |id| self.peers.has_space(id) && may_lead(id);
        if let Some(to) = self.full_disk.successor(now, &status, has_space) {
            self.full_disk = FullDisk::default();
            raft.transfer(to);
        }
    }

    fn admit(
        &mut self,
        now: Millis,
        status: &Status,
        joiner: &Member,
    ) -> Result<MembershipChange, Error> {
        admission(now, status, joiner, |id| self.watched_since(status, id))
    }
}
