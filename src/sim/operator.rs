//! The people around a cluster: who change its members on a whim, and who
//! replace what is lost. They never do what would leave the cluster without a
//! quorum of members that can come back: no cluster survives such an operator.

use std::collections::BTreeSet;

use holdfast_node::events::Change;

use super::agenda::Moment;
use super::application::Application;
use super::coverage::Mark;
use super::dice::Dice;
use super::processes::{Ending, Watched};
use super::server::{CLUSTER, Presence};
use super::tickets::{Answer, Ticket, ticket};
use super::world::{Event, Step, World};
use crate::types::{Membership, MembershipChange, NodeId};

/// Requests of operators under way.
#[derive(Default)]
pub(super) struct Wishes {
    changes: Vec<(Vec<MembershipChange>, Ticket<()>)>,
    transfers: Vec<Ticket<()>>,
    /// When leadership was last asked to move, and from whom.
    transfer_at: Option<(Moment, usize)>,
}

impl Wishes {
    /// Whether an operator waits for these changes.
    pub fn is_wished(&self, changes: &[MembershipChange]) -> bool {
        self.changes.iter().any(|(wished, _)| wished == changes)
    }

    /// Whether no operator waits for a change.
    pub fn is_idle(&self) -> bool {
        self.changes.is_empty()
    }
}

impl Watched {
    /// Whether a transfer began a moment ago.
    pub fn is_transferring(&self, now: Moment) -> bool {
        let wished = self.wishes.transfer_at;
        wished.is_some_and(|(at, _)| now.0 - at.0 < 1_000_000)
    }
}

impl<A: Application> World<A> {
    /// Whether this server's data may be lost for good: in the membership as
    /// any server knows it, a majority of each half stays without it.
    pub fn may_lose(&self, seat: usize) -> bool {
        if self.servers[seat].presence == Presence::Lost {
            return false;
        }
        let mut lost = self.lost();
        lost.insert(self.servers[seat].id);
        self.survive_all(&lost)
    }

    /// Whether every membership known, and every one on its way, keeps its
    /// majorities without those.
    ///
    /// On its way is what somebody asked for, and the promotion of learners: a
    /// leader may promote one for as long as it cannot know that it is gone,
    /// in place of a voter that will be back, and then both are missed.
    pub fn survive_all(&self, lost: &BTreeSet<NodeId>) -> bool {
        let asked = &self.watched.wishes.changes;
        self.memberships().into_iter().all(|known| {
            let wished = asked
                .iter()
                .map(|(changes, _)| voters_after(known, changes));
            survives(known, lost)
                && wished
                    .chain([known.voters.clone()])
                    .all(|voters| outlives_policy(known, &voters, lost))
        })
    }

    pub fn lost(&self) -> BTreeSet<NodeId> {
        let gone = |server: &&super::server::Server<A>| {
            server.presence == Presence::Lost || server.is_rotten
        };
        let lost = self.servers.iter().filter(gone).map(|server| server.id);
        let mut lost: BTreeSet<NodeId> = lost.collect();
        lost.extend(self.claimed());
        // A new life is no help to those who still count on the former.
        for known in self.memberships() {
            for (id, member) in &known.members {
                let seat = self.seats.get(id);
                if seat.is_some_and(|seat| self.servers[*seat].incarnation != member.incarnation) {
                    lost.insert(*id);
                }
            }
        }
        lost
    }

    /// What nodes hold for the membership, or held when they were up.
    fn memberships(&self) -> Vec<&Membership> {
        let known = self.servers.iter().map(|server| &*server.membership);
        known
            .filter(|membership| !membership.members.is_empty())
            .collect()
    }

    pub fn wish_membership(&mut self, dice: &mut Dice) {
        let anybody = dice.index(self.servers.len());
        let seat = self
            .leader()
            .filter(|_| dice.percent(90))
            .unwrap_or(anybody);
        let count = dice.pick(&[1, 1, 2, 3]);
        let changes: Vec<MembershipChange> = (0..count).map(|_| self.draw_change(dice)).collect();
        if self.is_sensible(seat, &changes) {
            self.change_members(seat, changes);
        }
    }

    fn draw_change(&self, dice: &mut Dice) -> MembershipChange {
        let server = &self.servers[dice.index(self.servers.len())];
        let id = server.id;
        match dice.below(10) {
            0..3 => MembershipChange::Promote(id),
            3..6 => MembershipChange::Demote(id),
            6 => MembershipChange::SetAddress {
                id,
                address: format!("{}:{}", server.name, dice.within(1, 9)),
            },
            _ => MembershipChange::Remove(id),
        }
    }

    /// Whether enough voters that can come back remain.
    fn is_sensible(&self, seat: usize, changes: &[MembershipChange]) -> bool {
        let Some(node) = &self.servers[seat].node else {
            return false;
        };
        let membership = node.status().membership;
        let lost = self.lost();
        let voters = voters_after(&membership, changes);
        // One that is out for good must not be asked for its vote again.
        outlives_policy(&membership, &voters, &lost) && survives(&membership, &lost)
    }

    /// Asks a node for another membership.
    pub fn change_members(&mut self, seat: usize, changes: Vec<MembershipChange>) {
        let Some(node) = &self.servers[seat].node else {
            return;
        };
        let response = node.session.events.change(Change::Forced(changes.clone()));
        let ticket = ticket(Ok(response), drop);
        if self.story.is_told() {
            let wishes = changes.iter().map(|change| self.describe(change));
            let wishes = wishes.collect::<Vec<_>>().join(", ");
            let name = &self.servers[seat].name;
            self.story
                .tell(self.now, || format!("operator asks {name} to {wishes}"));
        }
        self.watched.wishes.changes.push((changes, ticket));
        self.request_turn(seat);
    }

    fn describe(&self, change: &MembershipChange) -> String {
        match change {
            MembershipChange::AddLearner { id, .. } => format!("add {}", self.name(*id)),
            MembershipChange::Promote(id) => format!("promote {}", self.name(*id)),
            MembershipChange::Demote(id) => format!("demote {}", self.name(*id)),
            MembershipChange::StandBy(id) => format!("stand {} by", self.name(*id)),
            MembershipChange::Remove(id) => format!("remove {}", self.name(*id)),
            MembershipChange::SetAddress { id, .. } => format!("move {}", self.name(*id)),
        }
    }

    pub fn wish_transfer(&mut self, dice: &mut Dice) {
        let anybody = dice.index(self.servers.len());
        let seat = self
            .leader()
            .filter(|_| dice.percent(95))
            .unwrap_or(anybody);
        let target = dice
            .percent(60)
            .then(|| self.servers[dice.index(self.servers.len())].id);
        let Some(node) = &self.servers[seat].node else {
            return;
        };
        let transfer = ticket(Ok(node.session.events.transfer(target)), drop);
        let heir = target.map_or_else(|| "anybody".into(), |id| self.name(id));
        let name = &self.servers[seat].name;
        self.story.tell(self.now, || {
            format!("operator asks {name} to hand over to {heir}")
        });
        self.watched.wishes.transfers.push(transfer);
        self.watched.wishes.transfer_at = Some((self.now, seat));
        self.request_turn(seat);
    }

    /// The operator looks at the cluster, once a second.
    pub fn care(&mut self) -> Step {
        self.agenda
            .add(self.now.plus_milliseconds(1000), Event::Care);
        self.note_wishes();
        for seat in 0..self.servers.len() {
            self.keep_witness(seat)?;
            self.put_right(seat)?;
        }
        self.bring_back_members();
        if self.is_calm {
            self.free_addresses();
        }
        Ok(())
    }

    /// Directories that are of no use any more are emptied: sooner or later.
    fn put_right(&mut self, seat: usize) -> Step {
        let server = &self.servers[seat];
        let is_stray = server.is_removed || server.cluster != CLUSTER;
        if is_stray && (self.is_calm || self.dice.percent(30)) {
            self.crash(seat, Ending::KeptDisk)?;
            self.empty(seat);
        } else if server.presence == Presence::Lost {
            self.empty(seat);
        }
        Ok(())
    }

    /// Members without a directory ask to be let in, as their configuration
    /// says: they lost it, or never heard that they are members.
    fn bring_back_members(&mut self) {
        let Some(leader) = self.leader() else {
            return;
        };
        let membership = std::sync::Arc::clone(&self.servers[leader].membership);
        for seat in 0..self.servers.len() {
            let server = &self.servers[seat];
            let is_idle = server.presence == Presence::Out && server.joining.is_none();
            if let Some(member) = membership.members.get(&server.id).filter(|_| is_idle) {
                self.begin_join(seat, server.name.clone(), member.non_voter);
            }
        }
    }

    /// A joiner may have been let in by another's name without hearing of it. By
    /// its own it is refused then: its address is taken. People do what they are
    /// told and remove that member.
    fn free_addresses(&mut self) {
        let Some(leader) = self.leader() else {
            return;
        };
        let membership = std::sync::Arc::clone(&self.servers[leader].membership);
        let joiners = self
            .servers
            .iter()
            .filter(|server| server.joining.is_some());
        let taken = joiners.filter_map(|server| {
            let address = server.member().address;
            let mut members = membership.members.iter();
            let (id, _) = members.find(|(_, member)| member.address == address)?;
            // Who never ran has no vote.
            let is_free = *id != server.id && !membership.voters.contains(id);
            is_free.then_some(MembershipChange::Remove(*id))
        });
        for change in taken.collect::<Vec<_>>() {
            self.change_members(leader, vec![change]);
        }
    }

    /// As the node itself would, every few seconds.
    fn keep_witness(&mut self, seat: usize) -> Step {
        let server = &self.servers[seat];
        if !server.is_awake(self.now) || self.now < server.stalled_until {
            return Ok(());
        }
        if let Some(node) = &server.node {
            node.session.directory.witness_file.write();
        }
        self.settle(seat)
    }

    fn note_wishes(&mut self) {
        let mut marks = Vec::new();
        self.watched
            .wishes
            .changes
            .retain_mut(|(_, ticket)| match ticket.poll() {
                None => true,
                Some(answer) => {
                    marks.push(match answer {
                        Answer::Done(_) => Mark::MembershipChanged,
                        Answer::Refused | Answer::Unknown => Mark::MembershipRefused,
                    });
                    false
                }
            });
        self.watched
            .wishes
            .transfers
            .retain_mut(|transfer| match transfer.poll() {
                None => true,
                Some(answer) => {
                    if matches!(answer, Answer::Done(())) {
                        marks.push(Mark::TransferStarted);
                    }
                    false
                }
            });
        for mark in marks {
            self.hit(mark);
        }
    }

    /// Another leader than the one asked to hand over.
    pub fn note_transfer(&mut self, seat: usize) {
        if self.watched.is_transferring(self.now)
            && let Some((_, from)) = self.watched.wishes.transfer_at.take()
            && from != seat
        {
            self.hit(Mark::TransferDone);
        }
    }
}

/// Whether each half keeps a majority without those.
fn survives(membership: &Membership, lost: &BTreeSet<NodeId>) -> bool {
    let halves = [&membership.voters, &membership.voters_outgoing];
    halves.into_iter().all(|half| has_majority(half, lost))
}

/// Whether a majority of `voters` stays though each learner that is lost may be
/// given the vote of one that is not.
fn outlives_policy(known: &Membership, voters: &BTreeSet<NodeId>, lost: &BTreeSet<NodeId>) -> bool {
    let given = promotable(known).filter(|id| lost.contains(id) && !voters.contains(id));
    let left = voters.difference(lost).count();
    voters.is_empty() || voters.len() + 2 * given.count() < 2 * left
}

fn has_majority(voters: &BTreeSet<NodeId>, lost: &BTreeSet<NodeId>) -> bool {
    let left = voters.difference(lost).count();
    voters.is_empty() || voters.len() < 2 * left
}

/// Who votes when these changes are made.
fn voters_after(membership: &Membership, changes: &[MembershipChange]) -> BTreeSet<NodeId> {
    let mut voters = membership.voters.clone();
    for change in changes {
        match change {
            MembershipChange::Promote(id) => voters.insert(*id),
            MembershipChange::Demote(id)
            | MembershipChange::StandBy(id)
            | MembershipChange::Remove(id) => voters.remove(id),
            _ => false,
        };
    }
    voters
}

/// Learners that policy may promote.
fn promotable(membership: &Membership) -> impl Iterator<Item = NodeId> {
    let learners = membership.learners.union(&membership.learners_next);
    let may = |id: &&NodeId| {
        !membership
            .members
            .get(id)
            .is_some_and(|member| member.non_voter)
    };
    learners.filter(may).copied()
}
