//! Logs elections, step-downs and membership changes, and adds them to the timeline.
//!
//! The core does no I/O, so the Raft loop compares its status between turns
//! and takes the reason from the messages of that turn.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::timeline::{EventKind, Timeline};
use crate::raft::message::Message;
use crate::raft::{Role, Status};
use crate::types::{Membership, Millis, NodeId, Term};

/// The last status logged, and the messages that may explain the next one.
#[derive(Default)]
pub struct TransitionLog {
    last: Arc<Status>,
    /// The highest term that a peer is in, and the first peer that reported it.
    highest_term: Option<(Term, NodeId)>,
    /// The term of the latest election that a leadership transfer caused.
    transfer_term: Option<Term>,
    /// Pre-votes repeat while there is no quorum; only the first is logged.
    has_logged_pre_vote: bool,
    /// The last repair request of each peer.
    repairs: BTreeMap<NodeId, Millis>,
    timeline: Arc<Timeline>,
}

/// A peer that requests lost entries again within this time is still in the same repair.
const REPAIR_PAUSE_MS_MAX: u64 = 60_000;

impl TransitionLog {
    pub fn new(timeline: Arc<Timeline>) -> Self {
        Self {
            timeline,
            ..Self::default()
        }
    }

    /// Notes that a member has requested entries that its log has lost.
    pub fn note_repair(&mut self, now: Millis, from: NodeId) {
        (self.repairs).retain(|_, last| now.0.saturating_sub(last.0) < REPAIR_PAUSE_MS_MAX);
        if let Some(member) = self.last.membership.members.get(&from)
            && self.repairs.insert(from, now).is_none()
        {
            let message = format!("{} is repairing its log from its peers", member.name);
            self.timeline.record(EventKind::Repair, message);
        }
    }

    /// Notes a message before the core handles it.
    pub fn note(&mut self, from: NodeId, message: &Message) {
        let term = message.term();
        match message {
            // These carry a proposed term, not the sender's.
            Message::VoteRequest { pre: true, .. }
            | Message::VoteResponse {
                pre: true,
                granted: true,
                ..
            } => return,
            Message::VoteRequest { transfer: true, .. } => self.transfer_term = Some(term),
            Message::TimeoutNow { .. } => self.transfer_term = Some(Term(term.0.saturating_add(1))),
            _ => {}
        }
        if self.highest_term.is_none_or(|(highest, _)| highest < term) {
            self.highest_term = Some((term, from));
        }
    }

    /// Logs what changed on node `own` since the last call.
    pub fn observe(&mut self, own: NodeId, status: &Arc<Status>) {
        let before = std::mem::replace(&mut self.last, Arc::clone(status));
        assert!(before.term <= status.term, "the term never decreases");
        let name = |id: NodeId| {
            let known = [&status.membership, &before.committed_membership];
            let member = known.iter().find_map(|known| known.members.get(&id));
            member.map_or("an unknown node", |it| &it.name).to_owned()
        };
        let (term, node) = (status.term.0, name(own));
        let record = |message| self.timeline.record(EventKind::Election, message);
        let is_new_role = (before.role, before.term) != (status.role, status.term);
        if is_new_role && before.role == Role::Leader {
            let reason = self.step_down_reason(own, before.term, name);
            tracing::info!(term, node, reason, "stepped down as leader");
            record(format!("{node} stepped down as leader: {reason}"));
        }
        let reason = match self.transfer_term == Some(status.term) {
            true => "leadership transfer",
            false => "election timeout",
        };
        match (status.role, status.leader) {
            (Role::PreCandidate, _) if !self.has_logged_pre_vote => {
                self.has_logged_pre_vote = true;
                let reason = "no heartbeat from a leader";
                tracing::info!(term, node, reason, "starting pre-vote");
                record(format!("{node} has no leader and is seeking votes"));
            }
            (Role::Candidate, _) if is_new_role => {
                tracing::info!(term, node, reason, "starting election");
            }
            (Role::Leader, _) if is_new_role => {
                tracing::info!(term, node, reason, "elected leader");
                record(format!("{node} was elected leader in term {term}"));
            }
            (Role::Follower, Some(leader)) if is_new_role || before.leader != status.leader => {
                let (leader, reason) = (name(leader), "contacted by the leader of this term");
                tracing::info!(term, node, leader, reason, "following leader");
                record(format!("{leader} is the leader in term {term}"));
            }
            _ => {}
        }
        self.has_logged_pre_vote &= status.leader.is_none();
        let (old, new) = (&before.committed_membership, &status.committed_membership);
        if old != new {
            let (index, change) = (status.committed_membership_index.0, difference(old, new));
            match old.members.is_empty() {
                true => tracing::info!(term, node, index, change, "membership loaded"),
                false => {
                    tracing::info!(term, node, index, change, "membership changed");
                    for (kind, message) in member_changes(old, new) {
                        self.timeline.record(kind, message);
                    }
                }
            }
        }
    }

    fn step_down_reason(&self, own: NodeId, led: Term, name: impl Fn(NodeId) -> String) -> String {
        let status = &self.last;
        match self.highest_term.filter(|_| led < status.term) {
            _ if status.diverged.is_some() => "state differs from the majority's".into(),
            _ if status.removed || !status.committed_membership.is_voter(own) => {
                "no longer a voter".into()
            }
            _ if status.disk_stalled => "disk stalled".into(),
            Some((term, peer)) if self.transfer_term == Some(term) => {
                format!("leadership transfer to {}", name(peer))
            }
            Some((_, peer)) => format!("{} has a higher term", name(peer)),
            None => "lost contact with a quorum".into(),
        }
    }
}

/// Logs that this node, the leader, stops without a successor.
pub fn log_stop(status: &Status, reason: &str) {
    if status.role == Role::Leader {
        let (term, node) = (status.term.0, leader_name(status));
        tracing::info!(term, node, reason, "stepped down as leader");
    }
}

/// Logs the membership change, if any, that the leader appended between two statuses.
pub fn log_proposal(before: &Status, after: &Status, reason: &str) {
    if before.membership_index != after.membership_index {
        let (term, node) = (after.term.0, leader_name(after));
        let change = difference(&before.membership, &after.membership);
        tracing::info!(term, node, change, reason, "membership change proposed");
    }
}

fn leader_name(status: &Status) -> &str {
    let members = &status.committed_membership.members;
    let leader = status.leader.and_then(|id| members.get(&id));
    leader.map_or("", |member| &member.name)
}

fn member_changes(old: &Membership, new: &Membership) -> Vec<(EventKind, String)> {
    let suffrage = |membership: &Membership, id: &NodeId| match membership.members.get(id) {
        _ if membership.voters.contains(id) => "voter",
        Some(member) if member.non_voter => "permanent non-voter",
        _ => "non-voter",
    };
    let mut changes = Vec::new();
    for (id, member) in &new.members {
        let (name, address, role) = (&member.name, &member.address, suffrage(new, id));
        let former = old.members.get(id);
        let Some(former) = former.filter(|it| it.incarnation == member.incarnation) else {
            let added = format!("{name} added as {role} at {address}");
            changes.push((EventKind::Join, added));
            continue;
        };
        if former.address != *address {
            let moved = format!("{name} moved from {} to {address}", former.address);
            changes.push((EventKind::Membership, moved));
        }
        if suffrage(old, id) != role {
            changes.push((EventKind::Membership, format!("{name} is now a {role}")));
        }
    }
    for (id, member) in &old.members {
        if !new.members.contains_key(id) {
            changes.push((EventKind::Removal, format!("{} removed", member.name)));
        }
    }
    changes
}

fn difference(old: &Membership, new: &Membership) -> String {
    let mut changes = Vec::from_iter(member_changes(old, new).into_iter().map(|(_, text)| text));
    match (old.is_joint(), new.is_joint()) {
        (false, true) => changes.push("entered joint consensus".into()),
        (true, false) => changes.push("left joint consensus".into()),
        _ => {}
    }
    changes.join(", ")
}
