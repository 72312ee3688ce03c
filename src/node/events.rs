//! The input queue of the Raft loop, and the channels on which callers get their results.
//!
//! The queue is bounded at its sources, so no sender ever blocks. A caller holds a permit while it
//! waits, a peer's message is dropped if too many are queued, and completions are no more numerous
//! than the writes that cause them.

use std::sync::Arc;

use crate::board::Published;
use crate::error::Error;
use crate::machine::StateMachine;
use crate::raft::Input;
use crate::sync::permits::{Permit, Permits};
use crate::sync::{OnceLock, oneshot, queue};
use crate::transport::{MembershipProof, PeerMessage};
use crate::types::{EntryPayload, Incarnation, LogIndex, Member, MembershipChange, NodeId, Term};

const PROPOSALS_MAX: usize = 4096;
const MESSAGES_MAX: usize = 4096;

pub type Reply<T> = oneshot::Sender<Result<T, Error>>;
pub type Response<T> = oneshot::Receiver<Result<T, Error>>;
pub type ReadReply<M> = Reply<Arc<Published<M>>>;
/// The result of an applied entry. Only a command has one.
pub type Output<M> = Option<<M as StateMachine>::Output>;
/// Changes how a state machine holds its state, but not the state itself.
pub type Update<M> = Box<dyn FnOnce(&mut M) + Send>;
/// Gets the result of [`Wal::retire`](crate::wal::Wal::retire).
pub type RetireReply = oneshot::Sender<Option<LogIndex>>;

pub enum Event<M: StateMachine> {
    Propose(Proposal<M>),
    /// A linearizable read.
    Read(ReadReply<M>),
    /// Replies with a view once this committed index is applied.
    AwaitApplied(LogIndex, ReadReply<M>),
    Change(Change, ProposalReply<M>),
    /// Starts a leadership transfer, and replies with its target.
    Transfer(Option<NodeId>, Reply<NodeId>),
    /// The permit counts the message while it is queued.
    Message(NodeId, Incarnation, PeerMessage, Permit),
    /// A report of another thread, which goes to the core as it is.
    Input(Input),
    /// For the apply thread.
    Update(Update<M>),
    /// For the WAL thread.
    RetireLog(LogIndex, RetireReply),
    /// Requests a snapshot, whether or not one is due.
    TakeSnapshot,
    /// Requests a snapshot, unless one that exists or is being written covers this index.
    EnsureSnapshot(LogIndex),
    /// The log up to this index exceeds its byte limit, but the disk has space.
    BoundLog(LogIndex),
    /// A handshake has brought a new address or version.
    PeersChanged,
    /// A peer has sent a committed membership that does not name this node.
    Excluded(MembershipProof),
    Stop,
}

impl<M: StateMachine> Event<M> {
    /// Replies to the caller of an event that the Raft loop will not handle.
    pub fn refuse(self, error: Error) {
        match self {
            Self::Propose(Proposal { reply, .. }) | Self::Change(_, reply) => {
                reply.finish(Err(error));
            }
            Self::Read(reply) | Self::AwaitApplied(_, reply) => drop(reply.send(Err(error))),
            Self::Transfer(_, reply) => drop(reply.send(Err(error))),
            _ => {}
        }
    }
}

/// A request to change the membership.
#[derive(Clone)]
pub enum Change {
    /// The leader refuses it if it would cost the quorum.
    Checked(Vec<MembershipChange>),
    Forced(Vec<MembershipChange>),
    /// Admits an authenticated joiner, unless its name or address is in use.
    Admit(Member),
}

pub struct Proposal<M: StateMachine> {
    pub payload: EntryPayload,
    /// If set, the entry must directly follow this index, or else the result is `Busy`.
    pub after: Option<LogIndex>,
    /// A follower sends the command to its leader.
    pub may_forward: bool,
    pub reply: ProposalReply<M>,
}

impl<M: StateMachine> Proposal<M> {
    /// A proposal that does not count against the limit on callers.
    pub fn new(payload: EntryPayload) -> (Self, Response<Output<M>>) {
        assert!(!matches!(payload, EntryPayload::Membership(_)));
        let ((reply, outcome), after) = (ProposalReply::new(false), None);
        let proposal = Self {
            payload,
            after,
            may_forward: false,
            reply,
        };
        (proposal, outcome)
    }
}

/// The caller of a proposal. Dropping it leaves the outcome unknown.
pub struct ProposalReply<M: StateMachine> {
    /// If set, the result is `NotLeader` unless this node appends the entry in this term.
    pub term: Option<Term>,
    /// Gets a reply as soon as the entry has its index.
    accepted: Option<Reply<()>>,
    /// Gets a reply when the entry is applied, or certainly never will be.
    outcome: Reply<Output<M>>,
    /// Another leader may complete a membership change whose entry was overwritten.
    is_change: bool,
    permit: Option<Permit>,
}

impl<M: StateMachine> ProposalReply<M> {
    fn new(is_change: bool) -> (Self, Response<Output<M>>) {
        let (outcome, response) = oneshot::channel();
        let reply = Self {
            term: None,
            accepted: None,
            outcome,
            is_change,
            permit: None,
        };
        (reply, response)
    }

    /// Whether the caller has stopped waiting.
    pub fn is_closed(&self) -> bool {
        self.outcome.is_closed()
    }

    /// Whether it counts against the limit on callers, so that its caller expects `Busy`.
    pub fn is_counted(&self) -> bool {
        self.permit.is_some()
    }

    pub fn accept(&mut self) {
        self.accepted.take().map(|it| it.send(Ok(())));
    }

    pub fn finish(self, result: Result<Output<M>, Error>) {
        if let Some(accepted) = self.accepted {
            let _ = accepted.send(result.as_ref().map(drop).map_err(Error::clone));
        }
        let _ = self.outcome.send(result);
    }

    /// Another entry was committed at its index.
    pub fn overwritten(self) {
        let reason = "leadership changed before the change was committed";
        match self.is_change {
            true => self.finish(Err(Error::OutcomeUnknown(reason.into()))),
            false => self.finish(Err(Error::NotLeader)),
        }
    }
}

/// Runs the Raft loop. Neither method waits for it.
pub trait Runner: Send + Sync {
    /// Has the Raft thread take a turn.
    fn wake(&self);
    /// Takes turns on this thread, unless another one does.
    fn help(&self);
}

/// The sending side of the queue. Once Raft has stopped, requests get `NotRunning`.
pub struct Events<M: StateMachine> {
    queue: queue::Sender<Event<M>>,
    proposals: Permits,
    messages: Permits,
    /// Unset where the receiver reads the queue by itself: in a repair, and in the simulator.
    runner: OnceLock<Arc<dyn Runner>>,
}

impl<M: StateMachine> Events<M> {
    pub fn new() -> (Arc<Self>, queue::Receiver<Event<M>>) {
        Self::bounded(PROPOSALS_MAX, MESSAGES_MAX)
    }

    pub fn bounded(proposals: usize, messages: usize) -> (Arc<Self>, queue::Receiver<Event<M>>) {
        let (queue, receiver) = queue::channel();
        let events = Self {
            queue,
            proposals: Permits::new(proposals),
            messages: Permits::new(messages),
            runner: OnceLock::new(),
        };
        (Arc::new(events), receiver)
    }

    /// Events that were queued before stay there for the runner's first turn.
    pub fn attach(&self, runner: Arc<dyn Runner>) {
        assert!(self.runner.set(runner).is_ok(), "a queue has one loop");
    }

    /// Queues an event for the Raft thread.
    pub fn send(&self, event: Event<M>) {
        self.push(event);
        self.runner.get().inspect(|it| it.wake());
    }

    /// Queues an event. [`Self::flush`] must follow.
    pub fn push(&self, event: Event<M>) {
        if let Err(queue::Closed(event)) = self.queue.send(event) {
            event.refuse(Error::NotRunning);
        }
    }

    /// As [`Self::push`] for all events, in one step.
    pub fn push_all(&self, events: Vec<Event<M>>) {
        if let Err(queue::Closed(events)) = self.queue.send_all(events) {
            (events.into_iter()).for_each(|it| it.refuse(Error::NotRunning));
        }
    }

    /// Has the queued events handled, usually on this thread. The caller must hold no lock.
    pub fn flush(&self) {
        self.runner.get().inspect(|it| it.help());
    }

    pub fn input(&self, input: Input) {
        self.send(Event::Input(input));
    }

    /// Pushes a peer's message, or drops it if too many are queued, as a network would.
    pub fn deliver(&self, from: NodeId, incarnation: Incarnation, message: PeerMessage) {
        if let Some(permit) = self.messages.take() {
            self.push(Event::Message(from, incarnation, message, permit));
        }
    }

    /// Prepares a proposal, or returns `Busy` if too many are pending.
    pub fn proposal(
        &self,
        term: Option<Term>,
        payload: EntryPayload,
    ) -> Result<(Proposal<M>, Response<Output<M>>), Error> {
        let permit = self.proposals.take().ok_or(Error::Busy)?;
        let (mut proposal, outcome) = Proposal::new(payload);
        (proposal.reply.term, proposal.reply.permit) = (term, Some(permit));
        Ok((proposal, outcome))
    }

    pub fn propose(&self, payload: EntryPayload) -> Result<Response<Output<M>>, Error> {
        let (proposal, outcome) = self.proposal(None, payload)?;
        self.send(Event::Propose(proposal));
        Ok(outcome)
    }

    /// The first response comes when the entry has its index, so that the caller can keep an
    /// order. The caller must limit how many of these are pending.
    pub fn propose_in_order(&self, payload: EntryPayload) -> (Response<()>, Response<Output<M>>) {
        let (mut proposal, outcome) = Proposal::new(payload);
        let accepted = self.request(|reply| {
            proposal.reply.accepted = Some(reply);
            Event::Propose(proposal)
        });
        (accepted, outcome)
    }

    pub fn change(&self, change: Change) -> Response<Output<M>> {
        let (reply, outcome) = ProposalReply::new(true);
        self.send(Event::Change(change, reply));
        outcome
    }

    pub fn transfer(&self, target: Option<NodeId>) -> Response<NodeId> {
        self.request(|reply| Event::Transfer(target, reply))
    }

    /// Sends the event that `make` builds around a new reply channel.
    pub fn request<T>(
        &self,
        make: impl FnOnce(oneshot::Sender<T>) -> Event<M>,
    ) -> oneshot::Receiver<T> {
        let (reply, response) = oneshot::channel();
        self.send(make(reply));
        response
    }
}
