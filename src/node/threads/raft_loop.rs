//! Owns the core: takes a batch of events, steps the core, and executes its effects. It never waits
//! for a write or a peer, so heartbeats keep time whatever those do.

use std::sync::Arc;

use super::apply::ApplyCommand;
use super::checkup::{Checkup, fit_voter};
use super::pending::Request;
use super::ports::Ports;
use super::publisher::Publisher;
use super::wal::WalCommand;
use crate::driver::Driver;
use crate::error::Error;
use crate::events::{Change, Event, Proposal, ProposalReply, ReadReply};
use crate::machine::StateMachine;
use crate::membership::changes::objection;
use crate::membership::policy::{Control, Policy};
use crate::monitor::transitions::log_proposal;
use crate::raft::message::Message;
use crate::raft::{Input, Raft, Role, Status};
use crate::repair::protocol::answer_running;
use crate::session::Session;
use crate::sync::queue::Receiver;
use crate::transport::forwarded::ForwardMessage;
use crate::transport::{MembershipProof, PeerMessage};
use crate::types::{
    EntryPayload, Incarnation, LogIndex, MembershipChange, Millis, NodeId, RepairMessage,
};

/// The most events in a batch.
const BATCH_EVENTS_MAX: usize = 512;
/// How often the policy runs.
const REVIEW_INTERVAL: Millis = Millis(250);
/// The log's byte limit spares a follower that has responded this recently.
const RESPONSE_AGE_MAX: Millis = Millis(5000);

pub struct RaftLoop<M: StateMachine> {
    pub core: Core<M>,
    pub events: Arc<Receiver<Event<M>>>,
    policy: Box<dyn Policy>,
    publisher: Publisher,
    checkup: Checkup,
    /// The reads of this batch, which share one ReadIndex request.
    reads: Vec<ReadReply<M>>,
    /// The events of this batch that depend on the core's status after the others.
    deferred: Vec<Deferred<M>>,
    /// The applied index that the core knows.
    applied: LogIndex,
    next_review: Millis,
    is_stopping: bool,
    /// Until then only the Raft thread may take turns, because they read the disk.
    pub(super) blocks_until: Millis,
}

/// The core, the receiver of its effects, and the time of this turn.
pub struct Core<M: StateMachine> {
    pub driver: Driver,
    pub ports: Ports<M>,
    pub(super) now: Millis,
}

enum Deferred<M: StateMachine> {
    /// A message of the batch may end a snapshot's hold on the log.
    BoundLog(LogIndex),
    Positioned(Proposal<M>),
    /// The caller may have seen an older membership.
    Change(Change, ProposalReply<M>),
    /// A peer that repairs its log, to be recorded with the time.
    Repairing(NodeId),
}

impl<M: StateMachine> RaftLoop<M> {
    pub(super) fn new(
        raft: Raft,
        ports: Ports<M>,
        events: Receiver<Event<M>>,
        policy: Box<dyn Policy>,
        publisher: Publisher,
    ) -> Self {
        let (driver, now) = (Driver::new(raft), Millis(0));
        Self {
            applied: ports.session.board.applied(),
            checkup: Checkup::new(ports.session.settings.raft.disk_stall_timeout),
            core: Core { driver, ports, now },
            events: Arc::new(events),
            policy,
            publisher,
            reads: Vec::new(),
            deferred: Vec::new(),
            next_review: Millis(0),
            is_stopping: false,
            blocks_until: Millis(0),
        }
    }

    pub fn session(&self) -> &Session<M> {
        &self.core.ports.session
    }

    pub fn is_running(&self) -> bool {
        !self.is_stopping && self.session().monitor.failure.reason().is_none()
    }

    /// Stops the node after a panic in a turn. The core may have appended any pending proposal, so
    /// their callers get no definite result.
    pub fn abort(&mut self) {
        self.session().fail("thread raft panicked");
        self.reads.clear();
        self.core.ports.pending = Default::default();
    }

    /// Must precede the first turn.
    pub fn begin(&mut self, now: Millis) {
        self.core.now = now;
        self.core.driver.begin(now, &mut self.core.ports);
        self.publish();
    }

    /// When the next turn is due without an event.
    pub fn deadline(&self) -> Millis {
        if self.core.driver.has_postponed() {
            return self.core.now;
        }
        let own = self.next_review.min(self.core.ports.notices.deadline());
        self.core.driver.next_deadline().min(own)
    }

    /// Handles the queued events and the timers.
    pub fn turn(&mut self, clock: impl FnOnce() -> Millis) {
        assert!(self.reads.is_empty());
        assert!(self.deferred.is_empty());
        for _ in 0..BATCH_EVENTS_MAX {
            match self.events.try_recv() {
                Ok(event) => self.handle(event),
                Err(_) => break,
            }
            if self.is_stopping {
                break;
            }
        }
        // Only now: the process may have been paused, and a lease must not be checked against the
        // time before an event arrived.
        let now = clock();
        self.core.now = now;
        self.core.ports.notices.now = now;
        self.step_batch();
        for deferred in std::mem::take(&mut self.deferred) {
            self.handle_deferred(deferred);
        }
        // After the messages, so that a late tick does not depose a leader that has been heard.
        if self.core.driver.next_deadline() <= now {
            self.core.step(Input::Tick);
        }
        self.publish();
        if self.next_review <= now {
            self.next_review = Millis(now.0 + REVIEW_INTERVAL.0);
            self.policy.review(now, &mut self.core);
            self.core.ports.pending.prune();
            let leader = self.core.driver.raft().leader_and_last_index().0;
            self.core.ports.forwarder.review(leader, now);
            self.core.ports.notices.forget_quorum();
        }
        let ports = &mut self.core.ports;
        if std::mem::take(&mut ports.has_read_log) {
            self.blocks_until = Millis(now.0 + RESPONSE_AGE_MAX.0);
        }
        for (to, message) in ports.forwarder.take_messages() {
            ports.session.peers.send(to, PeerMessage::Forward(message));
        }
        for (to, notice) in ports.notices.take_due(now) {
            ports.session.peers.send(to, PeerMessage::Raft(notice));
        }
    }

    fn handle(&mut self, event: Event<M>) {
        let Core { driver, ports, now } = &mut self.core;
        match event {
            Event::Propose(it) if it.after.is_some() => {
                self.deferred.push(Deferred::Positioned(it))
            }
            Event::Propose(proposal) => self.core.push_proposal(proposal),
            Event::Read(reply) => self.reads.push(reply),
            Event::AwaitApplied(index, reply) => ports.read_at(index, vec![reply]),
            Event::Change(change, reply) => self.deferred.push(Deferred::Change(change, reply)),
            Event::Transfer(target, reply) => {
                let reports = ports.session.monitor.health.reports();
                let target = target.or_else(|| fit_voter(&reports, &driver.status(), *now));
                let id = ports.pending.add(Request::Transfer(reply));
                driver.push(Input::TransferLeadership { id, target });
            }
            Event::Message(_, _, PeerMessage::Raft(it), _) if !ports.is_acceptable(&it) => {}
            Event::Message(from, incarnation, message, permit) => {
                self.policy.observe(from, &message);
                match message {
                    PeerMessage::Raft(message) => self.receive(from, incarnation, message),
                    PeerMessage::Repair(message) => self.help_repair(from, message),
                    PeerMessage::Application(it) => drop(ports.healer.send((from, it, permit))),
                    PeerMessage::Forward(it) => self.core.receive_forwarded(from, it),
                    PeerMessage::Health(it) => self.checkup.receive(&ports.session, from, it),
                }
            }
            Event::Input(input) => driver.push(input),
            Event::Update(update) => drop(ports.apply.send(ApplyCommand::Update(update))),
            Event::RetireLog(index, to) => drop(ports.wal.send(WalCommand::Retire(index, to))),
            Event::TakeSnapshot => drop(ports.apply.send(ApplyCommand::TakeSnapshot)),
            Event::EnsureSnapshot(at) => drop(ports.apply.send(ApplyCommand::EnsureSnapshot(at))),
            Event::BoundLog(through) => self.deferred.push(Deferred::BoundLog(through)),
            // The policy may be waiting for that peer's version.
            Event::PeersChanged => (self.next_review, self.publisher.last) = (Millis(0), None),
            Event::Excluded(proof) => {
                if let Some(proof) = self.publisher.removal.check(proof) {
                    let MembershipProof { index, membership } = proof;
                    // The removal is published even if the core knew this membership.
                    self.publisher.last = None;
                    driver.push(Input::CommittedMembership { index, membership });
                }
            }
            Event::Stop => self.is_stopping = true,
        }
    }

    fn receive(&mut self, from: NodeId, incarnation: Incarnation, message: Message) {
        let Core { driver, ports, .. } = &mut self.core;
        if driver.raft().conflicts_with_commit(&message) {
            // This node can never catch up, and its state is not the cluster's.
            self.is_stopping = true;
            return ports.session.monitor.failure.refuse(&format!(
                "the log of the leader of term {} conflicts with entries that this node has \
                 committed (were the nodes restored from images taken at different times?); {}",
                message.term(),
                ports.session.settings.advice.conflict
            ));
        }
        ports.notices.observe(from, &message);
        self.publisher.transitions.note(from, &message);
        driver.push(Input::Message {
            from,
            incarnation,
            message,
        });
    }

    /// Sends a peer what this node has of the entries that it lost (D-030).
    fn help_repair(&mut self, peer: NodeId, message: RepairMessage) {
        let session = &self.core.ports.session;
        match message {
            RepairMessage::Ask(ask) => {
                self.deferred.push(Deferred::Repairing(peer));
                self.core.ports.has_read_log = true;
                let (status, covered) = (self.core.status(), session.snapshots.newest_index());
                let response = answer_running(&session.log, ask, &status, covered);
                session.peers.send(peer, PeerMessage::Repair(response));
            }
            RepairMessage::AskSnapshot => session.peers.stream_snapshot(peer, LogIndex(0)),
            // This node's own repair has ended.
            RepairMessage::Answer(_) => {}
        }
    }

    fn step_batch(&mut self) {
        let Core { driver, ports, now } = &mut self.core;
        // The apply thread sends no event. The core learns of its progress with the next step.
        let applied = ports.session.board.applied();
        assert!(self.applied <= applied);
        if std::mem::replace(&mut self.applied, applied) < applied {
            driver.push(Input::Applied(applied));
        }
        if !self.reads.is_empty() {
            let id = (ports.pending).add(Request::Reads(std::mem::take(&mut self.reads)));
            driver.push(Input::ReadIndex { id });
        }
        driver.step(*now, ports);
    }

    /// No proposal is queued in the driver, so the core acts on the status that is checked here.
    fn handle_deferred(&mut self, deferred: Deferred<M>) {
        let core = &mut self.core;
        let (now, status) = (core.now, core.status());
        match deferred {
            Deferred::BoundLog(through) => {
                let first = core.ports.session.log.bounds().0;
                let needed = needed_after(now, &status, first);
                core.step(Input::Compact(through.min(needed)));
            }
            Deferred::Positioned(proposal) if proposal.after == Some(status.last_index) => {
                core.push_proposal(proposal);
                core.driver.step(now, &mut core.ports);
            }
            Deferred::Positioned(proposal) => proposal.reply.finish(Err(Error::Busy)),
            Deferred::Change(change, reply) => match self.check_change(&status, change) {
                Ok((changes, reason)) => {
                    let id = self.core.ports.pending.add(Request::Proposal(reply));
                    self.core.step(Input::ChangeMembership { id, changes });
                    log_proposal(&status, &self.core.status(), reason);
                }
                Err(error) => reply.finish(Err(error)),
            },
            Deferred::Repairing(peer) => self.publisher.transitions.note_repair(now, peer),
        }
    }

    /// Returns the changes, and their reason for the log.
    fn check_change(
        &mut self,
        status: &Status,
        change: Change,
    ) -> Result<(Vec<MembershipChange>, &'static str), Error> {
        let now = self.core.now;
        if let Change::Checked(changes) = &change
            && let Some(reason) = objection(now, status, changes)
        {
            return Err(Error::CostsQuorum(reason));
        }
        Ok(match change {
            Change::Checked(changes) | Change::Forced(changes) => (changes, "operator request"),
            Change::Admit(it) => (vec![self.policy.admit(now, status, &it)?], "join request"),
        })
    }

    fn publish(&mut self) {
        let (status, core) = (self.core.status(), &mut self.core);
        let successor = self.checkup.turn(&core.ports, &status, core.now);
        (self.publisher).publish(&core.ports.session, status, core.now);
        if let Some(successor) = successor {
            core.transfer(successor);
        }
    }

    /// Replies to every caller that still waits.
    pub fn close(mut self) {
        assert!(self.reads.is_empty());
        let Core { driver, ports, .. } = &mut self.core;
        let error = ports.session.monitor.failure.or_stopped();
        // Closing and draining are one step, so no event is dropped without a reply.
        for event in self.events.close() {
            event.refuse(error.clone());
        }
        ports.pending.close(&error);
        Checkup::stop(&ports.session);
        let (monitor, advice) = (&ports.session.monitor, ports.session.settings.advice);
        self.publisher
            .stop(monitor, &driver.status(), advice.stopped);
    }
}

impl<M: StateMachine> Core<M> {
    fn step(&mut self, input: Input) {
        self.driver.push(input);
        self.driver.step(self.now, &mut self.ports);
    }

    fn push_proposal(&mut self, proposal: Proposal<M>) {
        let Proposal {
            payload,
            reply,
            may_forward,
            ..
        } = proposal;
        let term = reply.term;
        if term.is_some_and(|term| !self.driver.raft().appends_in(term)) {
            return reply.finish(Err(Error::NotLeader));
        }
        let is_leader = self.driver.raft().role() == Role::Leader;
        let (leader, last) = self.driver.raft().leader_and_last_index();
        if reply.is_counted() && (is_leader || may_forward) && self.ports.is_clogged(last) {
            return reply.finish(Err(Error::Busy));
        }
        if may_forward
            && !is_leader
            && let (Some(leader), EntryPayload::Command(it)) = (leader, &payload)
        {
            return self.ports.forward(leader, Arc::clone(it), reply);
        }
        let id = self.ports.pending.add(Request::Proposal(reply));
        match term {
            Some(_) => self.driver.push_first(Input::Propose { id, payload }),
            None => self.driver.push(Input::Propose { id, payload }),
        }
    }

    fn receive_forwarded(&mut self, from: NodeId, message: ForwardMessage) {
        match message {
            _ if !self.ports.session.settings.takes_forwarded => {}
            ForwardMessage::Commands(all) => {
                all.into_iter()
                    .for_each(|(number, it)| self.push_forwarded(from, number, it));
            }
            ForwardMessage::Results(all) => {
                all.into_iter()
                    .for_each(|(number, it)| self.ports.place(from, number, it));
            }
        }
    }

    fn push_forwarded(&mut self, from: NodeId, number: u64, command: Arc<[u8]>) {
        let (raft, ports) = (self.driver.raft(), &mut self.ports);
        let refusal = if raft.role() != Role::Leader {
            Some(Error::NotLeader)
        } else if ports.session.directory.space.is_low() {
            Some(ports.session.directory.space.refuse())
        } else {
            ports
                .is_clogged(raft.leader_and_last_index().1)
                .then_some(Error::Busy)
        };
        let (id, payload) = (ports.pending.next_id(), EntryPayload::Command(command));
        ports.forwarder.expect(id, from, number);
        match refusal {
            Some(error) => ports.forwarder.respond(id, Err(error)),
            None => self.driver.push(Input::Propose { id, payload }),
        }
    }
}

impl<M: StateMachine> Control for Core<M> {
    fn status(&self) -> Status {
        self.driver.status()
    }

    fn change(&mut self, changes: Vec<MembershipChange>, reason: &str) -> bool {
        let (id, before) = (self.ports.pending.next_id(), self.status());
        self.step(Input::ChangeMembership { id, changes });
        let after = self.status();
        log_proposal(&before, &after, reason);
        after.membership_index != before.membership_index
    }

    fn transfer(&mut self, target: NodeId) {
        let (id, target) = (self.ports.pending.next_id(), Some(target));
        self.step(Input::TransferLeadership { id, target });
    }

    fn propose(&mut self, payload: EntryPayload) {
        let id = self.ports.pending.next_id();
        self.step(Input::Propose { id, payload });
    }
}

/// The index after which responding followers still need a log that begins at `first`. Purging
/// those entries would cost a snapshot, and during that the log grows again.
fn needed_after(now: Millis, status: &Status, first: LogIndex) -> LogIndex {
    let is_recent = |at: Millis| now.0.saturating_sub(at.0) < RESPONSE_AGE_MAX.0;
    let responding = (status.peers.values()).filter(|it| it.last_contact.is_some_and(is_recent));
    let matched = responding.map(|peer| peer.match_index);
    let served = matched.filter(|index| first <= index.next());
    served.min().unwrap_or(status.last_index)
}
