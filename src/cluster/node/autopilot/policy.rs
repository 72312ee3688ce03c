//! What a leader does by itself: gives and takes votes, records new addresses, removes dead
//! servers, moves leadership, and discards an abandoned restore.

use std::sync::Arc;

use holdfast_node::Error;
use holdfast_node::directory::identity::node_number;
use holdfast_node::lock::Lock;
use holdfast_node::membership::changes::{FullDisk, admission, moved_addresses};
use holdfast_node::membership::policy::{Control, Policy};
use holdfast_node::transport::PeerMessage;

use super::replacements::Replacements;
use super::state::Autopilot;
use crate::membership::label::{LEVEL_OF_TABLES, level_of};
use crate::membership::placement::{Placement, priority_in};
use crate::membership::policy::{self, Step};
use crate::membership::{AutopilotConfig, Label, Losses, Notice, Stability, autopilot};
use crate::node::state::machine::{Session, payload};
use crate::node::state::tables::Tables;
use crate::raft::message::Message;
use crate::raft::{Role, Status};
use crate::types::{
    Command, Member, Membership, MembershipChange, Millis, NodeId, RepairAsk, RepairMessage,
    RestoreProgress, RestoreStep, Term,
};

/// A transfer holds up writes, so the leader does not retry one at once.
const TRANSFER_INTERVAL: Millis = Millis(10_000);

pub(crate) struct AutopilotPolicy {
    shared: Arc<Autopilot>,
    session: Arc<Session>,
    tables: Arc<Tables>,
    memory: Stability,
    losses: Losses,
    replacements: Replacements,
    placement: Placement,
    next_transfer: Millis,
    full_disk: FullDisk,
    /// The requests for lost entries since the last review.
    repairs: Vec<(NodeId, RepairAsk)>,
    /// The last restore that this node discarded, and the term.
    discarded: Option<(Term, u128)>,
}

impl Policy for AutopilotPolicy {
    fn review(&mut self, now: Millis, raft: &mut dyn Control) {
        self.review_members(now, raft);
        self.discard_abandoned_restore(raft);
    }

    fn admit(
        &mut self,
        now: Millis,
        status: &Status,
        joiner: &Member,
    ) -> Result<MembershipChange, Error> {
        let (id, mut memory) = (node_number(&joiner.name), self.memory.clone());
        memory.observe(now, &self.shared.config.load(), status, status.leader);
        let watched_since = |id| Some(memory.members().get(&id)?.alive_at);
        let change = admission(now, status, joiner, watched_since)?;
        self.memory.note_joining(now, id);
        self.replacements.note(now, status, id, &joiner.address);
        Ok(change)
    }

    fn observe(&mut self, from: NodeId, message: &PeerMessage) {
        match message {
            PeerMessage::Raft(Message::InstallSnapshot { meta, .. }) => {
                self.note_feature_levels(&meta.membership);
            }
            PeerMessage::Repair(RepairMessage::Ask(ask)) => self.repairs.push((from, *ask)),
            _ => {}
        }
    }
}

impl Drop for AutopilotPolicy {
    fn drop(&mut self) {
        self.shared.observed.store(Arc::default());
    }
}

impl AutopilotPolicy {
    pub fn new(shared: &Arc<Autopilot>, session: &Arc<Session>, tables: &Arc<Tables>) -> Self {
        Self {
            shared: Arc::clone(shared),
            session: Arc::clone(session),
            tables: Arc::clone(tables),
            memory: Stability::default(),
            losses: Losses::default(),
            replacements: Replacements::default(),
            placement: Placement::default(),
            next_transfer: Millis(0),
            full_disk: FullDisk::default(),
            repairs: Vec::new(),
            discarded: None,
        }
    }

    fn review_members(&mut self, now: Millis, raft: &mut dyn Control) {
        let (status, config) = (raft.status(), self.shared.config.load_full());
        self.note_feature_levels(&status.membership);
        let step = self.observe_members(now, &config, &status);
        if let Some(replaced) = self.replacements.removal(now, &status)
            && change(raft, vec![replaced])
        {
            return;
        }
        let (memory, peers) = (&self.memory, &self.session.peers);
        let removal = autopilot::removal(now, &config, &status, memory);
        let removal = removal.filter(|_| !self.shared.is_off).map(|it| vec![it]);
        let has_failed = |id| memory.has_failed(now, &config, id);
        let moved = moved_addresses(now, &status, memory.addresses(), has_failed);
        let mut votes = None;
        match step {
            Some(Step::Change(changes)) => votes = Some(changes),
            // That node would hand leadership back.
            Some(Step::HandOver(to))
                if peers.has_space(self.session.id()) && !peers.has_space(to)
                    || !memory.reports.may_lead(to) => {}
            Some(Step::HandOver(to)) => {
                self.transfer(now, raft, to, "the target runs the newest version")
            }
            None => self.place_leader(now, raft, &config, &status),
        }
        self.leave_full_disk(now, raft, &status);
        // A change that the core rejects must not block the others.
        ([votes, moved, removal].into_iter().flatten()).any(|changes| change(raft, changes));
    }

    /// Updates the members' health, and returns what to do about votes.
    fn observe_members(
        &mut self,
        now: Millis,
        config: &AutopilotConfig,
        status: &Status,
    ) -> Option<Step> {
        let members = &status.membership.members;
        let labels = (members.iter()).filter_map(|(id, it)| Some((*id, self.label(*id, it)?)));
        let (labels, memory, peers) = (labels.collect(), &mut self.memory, &self.session.peers);
        for (from, ask) in self.repairs.drain(..) {
            memory.note_repair(now, from, ask);
        }
        memory.set_labels(labels);
        memory.reports = self.session.monitor.health.reports();
        memory.set_addresses(peers.addresses(&status.membership));
        let api_address = |id: &NodeId| Some((*id, peers.hello(*id)?.api_address.clone()));
        memory.api_addresses = members.keys().filter_map(api_address).collect();
        memory.observe(now, config, status, status.leader);
        self.shared.observed.store(Arc::new(memory.clone()));
        for notice in self.losses.look(now, config, status, memory) {
            match notice {
                Notice::Lost(text) => tracing::warn!("{text}"),
                Notice::Over(text) => tracing::info!("{text}"),
            }
        }
        match self.shared.is_off {
            true => autopilot::admission(now, status, memory).map(|it| Step::Change(vec![it])),
            false => policy::judge(now, config, status, memory).step,
        }
    }

    fn label(&self, id: NodeId, member: &Member) -> Option<Label> {
        match self.session.peers.hello_of(id, member) {
            Some(hello) => Some(Label::of_greeting(&hello.version)),
            None => self.shared.recorded.load().get(&member.name).cloned(),
        }
    }

    /// Tables keep this node from being downgraded, so it writes none before the upgrade is complete.
    fn note_feature_levels(&self, membership: &Membership) {
        let (own, members) = (self.session.id(), &membership.members);
        let has_level = |(&id, member)| {
            id == own || Some(LEVEL_OF_TABLES) <= self.label(id, member).as_ref().map(level_of)
        };
        // A joiner's first memberships are old ones, which may lack a member of an older release.
        if members.contains_key(&own) {
            self.tables.set_supported(members.iter().all(has_level));
        }
    }

    /// Moves leadership from a node with a full disk to one with space.
    fn leave_full_disk(&mut self, now: Millis, raft: &mut dyn Control, status: &Status) {
        // A voter that lags would hold up writes, deletes among them, for nothing.
        let may_lead = |id| status.leader == Some(id) || self.memory.has_caught_up(now, status, id);
        let has_space = |id| self.session.peers.has_space(id) && may_lead(id);
        if let Some(to) = self.full_disk.successor(now, status, has_space) {
            self.transfer(now, raft, to, "this node's disk is nearly full");
        }
    }

    /// Transfers leadership to a voter with a higher `leader_priority`.
    fn place_leader(
        &mut self,
        now: Millis,
        raft: &mut dyn Control,
        config: &AutopilotConfig,
        status: &Status,
    ) {
        let (shared, peers) = (&self.shared, &self.session.peers);
        // A transfer would abort a restore.
        if shared.is_off || shared.restoring.locked().is_some() || now < self.next_transfer {
            return;
        }
        let priority = |id| {
            let hello = peers.hello_of(id, status.membership.members.get(&id)?)?;
            Some(priority_in(&hello.version))
        };
        // A node that is sick or has a full disk would hand leadership back.
        let reports = &self.memory.reports;
        let eligible = |id| priority(id).filter(|_| peers.has_space(id) && reports.may_lead(id));
        let seen = (config, status, &self.memory);
        if let Some(own) = priority(self.session.id())
            && let Some(to) = self.placement.successor(now, seen, own, eligible)
        {
            self.placement.note_transfer(now, to);
            self.transfer(now, raft, to, "the target has a higher leader_priority");
        }
    }

    fn transfer(&mut self, now: Millis, raft: &mut dyn Control, target: NodeId, reason: &str) {
        if self.next_transfer <= now {
            self.next_transfer = Millis(now.0 + TRANSFER_INTERVAL.0);
            let status = raft.status();
            let (term, to) = (status.term.0, name(&status, &target));
            tracing::info!(term, to, "transferring leadership: {reason}");
            raft.transfer(target);
        }
    }

    /// A restore whose leader was lost never commits, and its staged data would take space on every
    /// node until the next one. One that this node still conducts continues, or fails by itself.
    fn discard_abandoned_restore(&mut self, raft: &mut dyn Control) {
        let Some(RestoreProgress { id, .. }) = self.session.board.view().header().restore else {
            return;
        };
        let status = raft.status();
        let leads = status.role == Role::Leader && status.ready;
        let staged = (status.term, id);
        if !leads || *self.shared.restoring.locked() == Some(id) || self.discarded == Some(staged) {
            return;
        }
        // If the restore has ended in an entry that is not applied yet, this changes nothing.
        raft.propose(payload(&Command::Restore(RestoreStep::Abort { id })));
        let after = raft.status();
        // The core holds the proposal during a transfer, which is as good.
        if (status.last_index, status.held_count) < (after.last_index, after.held_count) {
            self.discarded = Some(staged);
            tracing::info!("discarding data staged by a restore whose leader was lost");
        }
    }
}

/// Returns whether the core has appended the change.
fn change(raft: &mut dyn Control, changes: Vec<MembershipChange>) -> bool {
    let status = raft.status();
    let name = |id| name(&status, id);
    let described = Vec::from_iter(changes.iter().map(|change| match change {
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
    }));
    raft.change(changes, &format!("autopilot: {}", described.join(", ")))
}

fn name<'a>(status: &'a Status, id: &NodeId) -> &'a str {
    (status.membership.members.get(id)).map_or("a former member", |it| &it.name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::membership::picture::picture;
    use crate::raft::PeerStatus;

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
}
