//! The thread that owns the core: takes what is queued, steps, carries out,
//! publishes. It never waits for a disk or a peer, so heartbeats keep time
//! whatever those do.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::codec;
use crate::membership::autopilot::{self, AutopilotConfig, Stability};
use crate::membership::placement::Placement;
use crate::membership::policy::{self, Step};
use crate::membership::{Labels, Losses, Notice};
use crate::peer::MembershipProof;
use crate::physical::{Leadership, PhysicalError};
use crate::raft::message::Message;
use crate::raft::{Input, Role, Status};
use crate::sync::oneshot;
use crate::sync::queue::{Nothing, Receiver};
use crate::types::{
    Command, EntryPayload, Incarnation, LogIndex, MembershipChange, Millis, NodeId, RepairAsk,
    RepairMessage, RestoreProgress, RestoreStep, Term,
};

use super::apply_thread::ApplyCommand;
use super::changes::{admission, moved_addresses, objection, roomier_voter, told};
use super::clock::Clock;
use super::event::{Change, Event, Proposal, ProposalReply, ReadReply, Wish};
use super::ports::RuntimePorts;
use super::replacements::Replacements;
use super::wal_thread::WalCommand;
use crate::membership::label::{LEVEL_OF_TABLES, level_of};
use crate::node::data::identity::node_number;
use crate::node::driver::{Driver, Requests, push_first};
use crate::node::peering::belonging::Belonging;
use crate::node::repairs::repair;
use crate::node::status::standing::{Standing, StatusBoard, leadership_of};
use crate::node::status::transitions::{self, TransitionLog};
use crate::types::Membership;

/// Everything the thread owns.
pub(crate) struct RaftThread {
    pub driver: Driver,
    pub ports: RuntimePorts,
    pub events: Receiver<Event>,
    pub status: Arc<StatusBoard>,
    pub leadership: Arc<watch::Sender<Leadership>>,
    pub belonging: Belonging,
    pub policy: Policy,
    pub progress: Progress,
}

/// The policy about members and what it remembers.
pub(crate) struct Policy {
    pub config: AutopilotConfig,
    /// Votes are given, and nothing else.
    pub is_off: bool,
    /// What storage says of members that have not greeted this node.
    pub recorded: Labels,
    pub memory: Stability,
    pub losses: Losses,
    pub replacements: Replacements,
    pub placement: Placement,
    pub next_look: Millis,
    pub next_hand_over: Millis,
    /// Since when another voter has room, and this leader has none.
    pub in_the_way_since: Option<Millis>,
}

/// What the thread keeps between batches.
#[derive(Default)]
pub(crate) struct Progress {
    /// Reads of this batch.
    collecting: Vec<ReadReply>,
    /// Who asked for lost entries since the last look at the members.
    asked: Vec<(NodeId, RepairAsk)>,
    /// Changes of this batch that somebody may be in the way of.
    changes: Vec<Change>,
    /// Proposals of this batch that must directly follow an index.
    positioned: Vec<(LogIndex, Proposal)>,
    /// The log up to here exceeds its byte limit.
    excess: Option<LogIndex>,
    /// Last position the core was told of.
    applied: LogIndex,
    /// The restore that this node conducts, perhaps from an earlier term on.
    restoring: Option<u128>,
    /// The one that it discarded last, and in which term.
    discarded: Option<(Term, u128)>,
    next_prune: Millis,
    published: Millis,
    standing: Option<Standing>,
    /// A membership has included this node since the thread started.
    was_member: bool,
    transitions: TransitionLog,
    stopping: bool,
}

impl Progress {
    pub fn new(transitions: TransitionLog) -> Self {
        Self {
            transitions,
            ..Self::default()
        }
    }
}

impl RaftThread {
    pub fn run(mut self, clock: Clock) {
        self.begin(clock.now());
        while !self.progress.stopping && self.ports.failure.error().is_none() {
            let wait = self.deadline().0.saturating_sub(clock.now().0);
            match self.events.recv_timeout(Duration::from_millis(wait)) {
                Ok(event) => self.turn(Some(event), || clock.now()),
                Err(Nothing::Yet) => self.turn(None, || clock.now()),
                Err(Nothing::Ever) => self.progress.stopping = true,
            }
        }
        self.close();
    }

    /// Before the first turn.
    pub fn begin(&mut self, now: Millis) {
        self.progress.applied = self.ports.board.applied();
        self.driver.begin(now, &mut self.ports);
        self.publish(now);
    }

    /// When a turn is due though nothing happens.
    pub fn deadline(&self) -> Millis {
        let own = self.policy.next_look.min(self.ports.notices.deadline());
        self.driver.next_deadline().min(own)
    }

    /// Does everything queued, `first` first, and carries out what follows.
    /// Never waits.
    pub fn turn(&mut self, first: Option<Event>, clock: impl FnOnce() -> Millis) {
        let mut next = first;
        let mut count = 0;
        while let Some(event) = next {
            self.handle(event);
            count += 1;
            if count >= BATCH_EVENTS_MAX || self.progress.stopping {
                break;
            }
            next = self.events.try_recv().ok();
        }
        // Not before everything was taken from the queue: what arrived while
        // this process was stopped must not be judged by the time before. A
        // lease and the patience it counts on would be, otherwise.
        let now = clock();
        self.tell_applied();
        self.begin_reads();
        self.driver.step(now, &mut self.ports);
        // After the messages, one of which may end a snapshot's hold on the log.
        if let Some(through) = self.progress.excess.take() {
            let through = through.min(self.needed_after(now));
            self.driver.push(Input::Compact(through));
            self.driver.step(now, &mut self.ports);
        }
        self.propose_positioned(now);
        self.change_judged(now);
        // After the messages: a late tick must not depose a leader that spoke.
        if now >= self.driver.next_deadline() {
            self.driver.push(Input::Tick);
            self.driver.step(now, &mut self.ports);
        }
        self.publish(now);
        if now >= self.policy.next_look {
            self.look_after_members(now);
            self.discard_half_a_restore(now);
        }
        for (to, notice) in self.ports.notices.take_due(now) {
            self.ports.peers.send(to, notice);
        }
        if now >= self.progress.next_prune {
            self.ports.pending.prune();
            self.progress.next_prune = Millis(now.0 + PRUNE_INTERVAL.0);
        }
    }

    fn handle(&mut self, event: Event) {
        let input = match event {
            Event::Propose(proposal) => return self.propose(proposal),
            Event::ProposeAfter(index, it) => return self.progress.positioned.push((index, it)),
            Event::AwaitApplied(index, reply) => {
                let id = self.ports.pending.add_round(vec![reply]);
                return self.ports.read_ready(id, index);
            }
            Event::Read(reply) => return self.progress.collecting.push(reply),
            Event::Change(change) => return self.progress.changes.push(change),
            Event::Transfer { target, reply } => Input::TransferLeadership {
                id: self.ports.pending.add_transfer(reply),
                target,
            },
            Event::Message {
                from,
                incarnation,
                message,
                ..
            } => return self.receive(from, incarnation, message),
            Event::Repair { from, message, .. } => return self.help(from, message),
            Event::Storage(inbound) => return drop(self.ports.healer.send(inbound)),
            Event::Heal(pairs) => return drop(self.ports.apply.send(ApplyCommand::Heal(pairs))),
            Event::RetireLog(index, reply) => {
                return drop(self.ports.wal.send(WalCommand::Retire(index, reply)));
            }
            Event::Durable(mark) => Input::Durable(mark),
            Event::SnapshotTaken(meta) => Input::SnapshotTaken(meta),
            Event::SnapshotStreamed { to, delivered } => Input::SnapshotStreamed { to, delivered },
            Event::Unreachable(peer) => Input::Unreachable(peer),
            Event::Checkpoint(checkpoint) => Input::Checkpoint(checkpoint),
            Event::TakeSnapshot => return self.ports.take_snapshot(),
            Event::Compact(through) => Input::Compact(through),
            Event::BoundLog(through) => return self.progress.excess = Some(through),
            Event::PeersChanged => {
                // Features that need an upgraded cluster wait for the peer's version.
                self.policy.next_look = Millis(0);
                return self.progress.standing = None;
            }
            Event::Excluded(proof) => match self.belonging.concern(proof) {
                Some(MembershipProof { index, membership }) => {
                    // Published even if the core knew it already.
                    self.progress.standing = None;
                    Input::CommittedMembership { index, membership }
                }
                None => return,
            },
            Event::Autopilot(config) => {
                self.policy.config = config;
                return;
            }
            Event::Labels(labels) => return self.policy.recorded = labels,
            Event::RestoreBegins(id) => return self.progress.restoring = Some(id),
            Event::RestoreEnds(id) => return self.restore_ends(id),
            Event::Stop => {
                self.progress.stopping = true;
                return;
            }
        };
        self.driver.push(input);
    }

    fn propose(&mut self, Proposal { payload, reply }: Proposal) {
        let term = reply.term;
        if term.is_some_and(|term| !self.driver.raft().appends_in(term)) {
            return reply.finish(Err(PhysicalError::NotLeader));
        }
        let id = self.ports.pending.add_proposal(reply);
        match term {
            Some(_) => push_first(&mut self.driver, Input::Propose { id, payload }),
            None => self.driver.push(Input::Propose { id, payload }),
        }
    }

    /// Runs while no input is queued, so nothing can be appended between check and proposal.
    fn propose_positioned(&mut self, now: Millis) {
        for (index, proposal) in std::mem::take(&mut self.progress.positioned) {
            if self.driver.status().last_index == index {
                self.propose(proposal);
                self.driver.step(now, &mut self.ports);
            } else {
                proposal.reply.finish(Err(PhysicalError::Busy));
            }
        }
    }

    fn receive(&mut self, from: NodeId, incarnation: Incarnation, message: Message) {
        if !self.ports.acceptable(&message) {
            return;
        }
        if let Message::InstallSnapshot { meta, .. } = &message {
            self.note_feature_levels(&meta.membership);
        }
        if self.driver.raft().conflicts_with_commit(&message) {
            // This node can never catch up, and its state is not the cluster's.
            self.progress.stopping = true;
            return self.ports.failure.refuse(&format!(
                "the log of the leader of term {} conflicts with entries that this node has \
                 committed (were the nodes restored from images taken at different times?); \
                 stop all nodes and run `holdfast operator recover -apply` on their data \
                 directories",
                message.term()
            ));
        }
        self.progress.transitions.note(from, &message);
        self.driver.push(Input::Message {
            from,
            incarnation,
            message,
        });
    }

    /// Gives a peer that lost entries what this node holds of them (D-030).
    fn help(&mut self, peer: NodeId, message: RepairMessage) {
        match message {
            RepairMessage::Ask(ask) => {
                self.progress.asked.push((peer, ask));
                let status = self.driver.status();
                let newest = self.ports.snapshots.newest_first();
                let snapshot_index = newest.first().map_or(LogIndex(0), |info| info.meta.index);
                let told = repair::answer_running(&self.ports.log, ask, &status, snapshot_index);
                self.ports.peers.send_repair(peer, told);
            }
            RepairMessage::AskSnapshot => self.ports.peers.stream_snapshot(peer, LogIndex(0)),
            // This node has lost nothing, or not any more.
            RepairMessage::Answer(_) => {}
        }
    }

    /// The apply thread wakes nobody: the core hears of its progress whenever
    /// it steps, at the latest with the next heartbeat.
    fn tell_applied(&mut self) {
        let applied = self.ports.board.applied();
        if applied > self.progress.applied {
            self.progress.applied = applied;
            self.driver.push(Input::Applied(applied));
        }
    }

    /// One request to the core serves all reads of a batch.
    fn begin_reads(&mut self) {
        if self.progress.collecting.is_empty() {
            return;
        }
        let replies = std::mem::take(&mut self.progress.collecting);
        let id = self.ports.pending.add_round(replies);
        self.driver.push(Input::ReadIndex { id });
    }

    fn make(&mut self, changes: Vec<MembershipChange>, reply: ProposalReply) {
        let id = self.ports.pending.add_proposal(reply);
        self.driver.push(Input::ChangeMembership { id, changes });
    }

    /// Each is judged by the very state that the core makes it from: what was
    /// foretold to the caller may be about an older membership, and another
    /// may have come in by the same name.
    fn change_judged(&mut self, now: Millis) {
        for Change {
            wish,
            reply,
            is_forced,
        } in std::mem::take(&mut self.progress.changes)
        {
            let status = self.driver.status();
            let reason = match wish {
                Wish::Changes(_) => "operator request",
                Wish::Admission(_) => "join request",
            };
            let judged = match wish {
                Wish::Changes(changes) if is_forced => Ok(changes),
                Wish::Changes(changes) => match objection(now, &status, &changes) {
                    None => Ok(changes),
                    Some(reason) => Err(PhysicalError::CostsQuorum { reason }),
                },
                Wish::Admission(joiner) => {
                    let Policy { config, memory, .. } = &self.policy;
                    let mut memory = memory.clone();
                    memory.observe(now, config, &status, status.leader);
                    let admitted = admission(now, &status, &memory, &joiner);
                    if admitted.is_ok() {
                        let id = node_number(&joiner.node_id);
                        self.policy.memory.note_joining(now, id);
                        let address = &joiner.cluster_address;
                        self.policy.replacements.note(now, &status, id, address);
                    }
                    admitted.map(|change| vec![change])
                }
            };
            match judged {
                Ok(changes) => self.make(changes, reply),
                Err(error) => reply.finish(Err(error)),
            }
            self.driver.step(now, &mut self.ports);
            transitions::log_proposal(&status, &self.driver.status(), reason);
        }
    }

    fn publish(&mut self, now: Millis) {
        // Building a status copies a line per peer: not for every batch.
        let standing = Standing::of(&self.driver);
        let changed = self.progress.standing != Some(standing);
        if !changed && now.0.saturating_sub(self.progress.published.0) < STATUS_INTERVAL.0 {
            return;
        }
        let status = Arc::new(self.driver.status());
        // First: who hears of another leader looks here for the way to it.
        self.status.publish(Arc::clone(&status), now);
        if changed {
            let own = self.driver.raft().id();
            // A joining node has no names to log until the entry that adds it arrives.
            self.progress.was_member |= status.membership.members.contains_key(&own);
            if self.progress.was_member {
                self.progress.transitions.observe(own, &status);
            }
            let committed = &status.committed_membership;
            let peers = self.ports.peers.as_ref();
            peers.set_committed(status.committed_membership_index, committed);
            if let Err(reason) = self.belonging.follow(&status) {
                self.ports.failure.report(&reason);
            }
            let leadership = leadership_of(&status, self.belonging.is_removed(), peers);
            self.leadership.send_if_modified(|current| {
                let differs = *current != leadership;
                if differs {
                    *current = leadership;
                }
                differs
            });
        }
        self.progress.standing = Some(standing);
        self.progress.published = now;
    }

    /// Gives votes to those who should have them, records addresses that moved,
    /// removes who is dead.
    fn look_after_members(&mut self, now: Millis) {
        self.policy.next_look = Millis(now.0 + LOOK_INTERVAL.0);
        let status = self.driver.status();
        self.note_feature_levels(&status.membership);
        let step = self.observe_members(now, &status);
        if let Some(replaced) = self.policy.replacements.removal(now, &status)
            && self.is_made(now, vec![replaced])
        {
            return;
        }
        let Policy { config, memory, .. } = &self.policy;
        let removal = match self.policy.is_off {
            true => None,
            false => autopilot::removal(now, config, &status, memory),
        };
        let peers = self.ports.peers.as_ref();
        let has_failed = |id| memory.has_failed(now, config, id);
        let moved = moved_addresses(now, &status, memory.addresses(), has_failed);
        // It would hand leadership back.
        let is_fuller = |heir| {
            let own_has_room = status.leader.is_some_and(|own| peers.has_room(own));
            own_has_room && !peers.has_room(heir)
        };
        let votes = match step {
            Some(Step::Change(changes)) => Some(changes),
            Some(Step::HandOver(heir)) if !is_fuller(heir) => {
                self.hand_over(now, heir, "the target runs the newest version");
                None
            }
            Some(Step::HandOver(_)) => None,
            None => {
                self.place_leader(now, &status);
                None
            }
        };
        self.make_way(now, &status);
        let others = [moved, removal.map(|change| vec![change])];
        // What the core refuses must not be in the way of the others.
        for changes in votes.into_iter().chain(others.into_iter().flatten()) {
            if self.is_made(now, changes) {
                return;
            }
        }
    }

    /// The index after which responding followers still need the log. Purging those entries would
    /// cost a snapshot, and during that the log grows again.
    fn needed_after(&self, now: Millis) -> LogIndex {
        let (status, first) = (self.driver.status(), self.ports.log.bounds().0);
        let is_recent = |at: Millis| now.0.saturating_sub(at.0) < RESPONSE_AGE_MAX.0;
        let responding = status
            .peers
            .values()
            .filter(|it| it.last_contact.is_some_and(is_recent));
        let matched = responding.map(|peer| peer.match_index);
        let served = matched.filter(|index| first <= index.next());
        served.min().unwrap_or(status.last_index)
    }

    /// Tables keep this node from being downgraded, so it writes none before the upgrade is complete.
    fn note_feature_levels(&self, membership: &Membership) {
        let (peers, own) = (self.ports.peers.as_ref(), self.driver.raft().id());
        let is_supported = membership.members.iter().all(|(id, member)| {
            let said = peers.label(*id, member.incarnation);
            let label = said.as_ref().or(self.policy.recorded.get(&member.name));
            *id == own || label.is_some_and(|label| LEVEL_OF_TABLES <= level_of(label))
        });
        // A joiner's first memberships are old ones, which may lack a member of an older release.
        if membership.members.contains_key(&own) {
            self.ports
                .snapshots
                .set_members_support_tables(is_supported);
        }
    }

    /// A leader whose disk takes no more lets one lead that has room, once all
    /// had the time to say that they have none either.
    fn make_way(&mut self, now: Millis, status: &Status) {
        let peers = self.ports.peers.as_ref();
        let memory = &self.policy.memory;
        // Who lags behind would hold up writes, deletes among them, for nothing.
        let could_lead = |id| status.leader == Some(id) || memory.has_caught_up(now, status, id);
        let has_room = |id| peers.has_room(id) && could_lead(id);
        let Some(heir) = roomier_voter(now, status, has_room) else {
            self.policy.in_the_way_since = None;
            return;
        };
        let since = *self.policy.in_the_way_since.get_or_insert(now);
        if ROOM_PATIENCE.0 <= now.0.saturating_sub(since.0) {
            self.hand_over(now, heir, "this node's disk is nearly full");
        }
    }

    /// Transfers leadership to a voter with a higher `leader_priority`.
    fn place_leader(&mut self, now: Millis, status: &Status) {
        let (policy, peers) = (&self.policy, self.ports.peers.as_ref());
        // A transfer would abort a restore.
        if policy.is_off || self.progress.restoring.is_some() || now < policy.next_hand_over {
            return;
        }
        let priority = |id| {
            let member = status.membership.members.get(&id)?;
            peers.leader_priority(id, member.incarnation)
        };
        let Some(own) = priority(self.driver.raft().id()) else {
            return;
        };
        // A node with a full disk would hand leadership back.
        let eligible = |id| priority(id).filter(|_| peers.has_room(id));
        let seen = (&policy.config, status, &policy.memory);
        if let Some(heir) = policy.placement.successor(now, seen, own, eligible) {
            self.policy.placement.note_transfer(now, heir);
            self.hand_over(now, heir, "the target has a higher leader_priority");
        }
    }

    fn restore_ends(&mut self, id: u128) {
        self.progress.restoring.take_if(|known| *known == id);
    }

    /// A restore whose leader was lost is never committed: what it gathered would
    /// take room on every node until the next one begins. One that this node still
    /// conducts goes on, or ends because a step was lost or refused.
    fn discard_half_a_restore(&mut self, now: Millis) {
        let status = self.driver.status();
        if status.role != Role::Leader || !status.ready {
            return;
        }
        let Some(RestoreProgress { id, .. }) = self.ports.board.newest().header().restore else {
            return;
        };
        let gathered = Some((status.term, id));
        if self.progress.restoring == Some(id) || self.progress.discarded == gathered {
            return;
        }
        // If it ended in an entry that is not applied yet, this changes nothing.
        let abort = Command::Restore(RestoreStep::Abort { id });
        let payload = EntryPayload::Command(codec::encode_command(&abort));
        let id = self.ports.pending.add_unattended();
        self.driver.push(Input::Propose { id, payload });
        self.driver.step(now, &mut self.ports);
        let after = self.driver.status();
        // Held is as good: a transfer is going on.
        if (status.last_index, status.held_count) < (after.last_index, after.held_count) {
            self.progress.discarded = gathered;
            tracing::info!("discarding data staged by a restore whose leader was lost");
        }
    }

    /// Takes a look, and says what should be done about who votes.
    fn observe_members(&mut self, now: Millis, status: &Status) -> Option<Step> {
        let Policy {
            config,
            recorded,
            memory,
            losses,
            is_off,
            ..
        } = &mut self.policy;
        for (from, ask) in self.progress.asked.drain(..) {
            memory.note_repair(now, from, ask);
            self.progress.transitions.note_repair(now, from);
        }
        let peers = self.ports.peers.as_ref();
        let members = status.membership.members.iter();
        let labels = members.filter_map(|(id, member)| {
            let said = peers.label(*id, member.incarnation);
            let label = said.or_else(|| recorded.get(&member.name).cloned())?;
            Some((*id, label))
        });
        memory.set_labels(labels.collect());
        let members = status.membership.members.iter();
        let addresses = members.filter_map(|(id, member)| {
            Some((*id, peers.cluster_address(*id, member.incarnation)?))
        });
        memory.set_addresses(addresses.collect());
        let members = status.membership.members.keys();
        let addresses = members.filter_map(|id| Some((*id, peers.api_address(*id)?)));
        memory.api_addresses = addresses.collect();
        memory.observe(now, config, status, status.leader);
        self.status.publish_members(memory);
        for notice in losses.look(now, config, status, memory) {
            match notice {
                Notice::Lost(text) => tracing::warn!("{text}"),
                Notice::Over(text) => tracing::info!("{text}"),
            }
        }
        if *is_off {
            let admission = autopilot::admission(now, status, memory);
            return admission.map(|change| Step::Change(vec![change]));
        }
        policy::judge(now, config, status, memory).step
    }

    /// Proposes on nobody's behalf; whether the core made it its membership.
    fn is_made(&mut self, now: Millis, changes: Vec<MembershipChange>) -> bool {
        let status = self.driver.status();
        let reason = format!("autopilot: {}", told(&status, &changes));
        let id = self.ports.pending.add_unattended();
        self.driver.push(Input::ChangeMembership { id, changes });
        self.driver.step(now, &mut self.ports);
        let after = self.driver.status();
        transitions::log_proposal(&status, &after, &reason);
        after.membership_index != status.membership_index
    }

    /// Writes are held meanwhile: a voter that does not take over is not tried
    /// again at once.
    fn hand_over(&mut self, now: Millis, heir: NodeId, reason: &str) {
        if now < self.policy.next_hand_over {
            return;
        }
        self.policy.next_hand_over = Millis(now.0 + HAND_OVER_INTERVAL.0);
        let status = self.driver.status();
        let member = status.membership.members.get(&heir);
        let name = member.map_or("", |member| &member.name);
        tracing::info!(
            term = status.term.0,
            to = name,
            "transferring leadership: {reason}"
        );
        let (reply, _) = oneshot::channel();
        let id = self.ports.pending.add_transfer(reply);
        let target = Some(heir);
        self.driver.push(Input::TransferLeadership { id, target });
        self.driver.step(now, &mut self.ports);
    }

    /// Answers everybody who still waits.
    fn close(mut self) {
        transitions::log_stop(&self.driver.status(), "sealed or stopping");
        let failed = self.ports.failure.error();
        let error = failed.unwrap_or(PhysicalError::NotRunning);
        for reply in std::mem::take(&mut self.progress.collecting) {
            let _ = reply.send(Err(error.clone()));
        }
        // In one step: who comes later is refused at once.
        for event in self.events.close() {
            event.refuse(&error);
        }
        self.ports.pending.close(&error);
        let term = self.driver.status().term.0;
        self.leadership.send_modify(|leadership| {
            leadership.is_leader = false;
            leadership.leader = None;
            leadership.term = term;
        });
        self.status.stopped();
    }
}

/// The log's byte limit spares a follower that has responded this recently.
const RESPONSE_AGE_MAX: Millis = Millis(5000);
/// Events handled before their effects are carried out, at most.
const BATCH_EVENTS_MAX: usize = 512;
/// How old a published status may be while nothing important changes.
const STATUS_INTERVAL: Millis = Millis(50);
/// How often the leader looks at the members.
const LOOK_INTERVAL: Millis = Millis(250);
/// How often it hands over by itself, at most.
const HAND_OVER_INTERVAL: Millis = Millis(10_000);
/// For how long a leader without room waits before it makes way: two pings, in
/// which the others say whether they have any.
const ROOM_PATIENCE: Millis = Millis(2500);
/// How often abandoned waiters are forgotten.
const PRUNE_INTERVAL: Millis = Millis(1000);
