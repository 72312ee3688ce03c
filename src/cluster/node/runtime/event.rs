//! What reaches the raft thread, and how callers wait for answers.
//!
//! One queue feeds the thread. It is bounded at its sources: callers hold a
//! permit while they wait, messages of peers are counted and dropped when too
//! many are queued, and completions are as few as the writes that cause them.
//! So nothing inside the node ever blocks on this queue.

use std::sync::Arc;

use crate::membership::Labels;
use crate::membership::autopilot::AutopilotConfig;
use crate::node::repairs::message::StorageMessage;
use crate::peer::MembershipProof;
use crate::physical::{JoinRequest, PhysicalError};
use crate::raft::message::Message;
use crate::raft::{ChangeError, Rejection};
use crate::sync::permits::{Permit, Permits};
use crate::sync::{oneshot, queue};
use crate::types::{
    Checkpoint, Command, EntryPayload, Incarnation, LogIndex, Mark, Membership, MembershipChange,
    NodeId, Outcome, Pair, RepairMessage, SnapshotMeta, Term, member_names, with_names,
};

use crate::store::View;

/// What the raft thread is told.
pub(crate) enum Event {
    /// Replicate a command.
    Propose(Proposal),
    /// Replicate a command only as the entry after this index; otherwise answer `Busy`.
    ProposeAfter(LogIndex, Proposal),
    /// Confirm a read.
    Read(ReadReply),
    /// Reply with a view once this committed index is applied.
    AwaitApplied(LogIndex, ReadReply),
    /// Change the membership.
    Change(Change),
    /// Hand leadership over; answered with whom, or why not.
    Transfer {
        target: Option<NodeId>,
        reply: oneshot::Sender<Result<NodeId, Rejection>>,
    },
    /// From a peer.
    Message {
        from: NodeId,
        incarnation: Incarnation,
        message: Message,
        /// Counts it while it is queued.
        _permit: Permit,
    },
    /// From a peer, of lost entries.
    Repair {
        from: NodeId,
        message: RepairMessage,
        /// Counts it while it is queued.
        _permit: Permit,
    },
    /// From a peer, about its tables or this node's.
    Storage(Inbound),
    /// From the healer: entries whose values were lost.
    Heal(Vec<Pair>),
    /// From the upkeep, for the WAL thread.
    RetireLog(LogIndex, RetireReply),
    /// From the WAL thread.
    Durable(Mark),
    /// From the snapshotter.
    SnapshotTaken(SnapshotMeta),
    /// From the upkeep or the transport: a snapshot is wanted, due or not.
    TakeSnapshot,
    /// From the upkeep: the log up to here takes too much room.
    Compact(LogIndex),
    /// From the upkeep: the log up to here exceeds its byte limit, but the disk has space.
    BoundLog(LogIndex),
    /// From the transport.
    SnapshotStreamed {
        to: NodeId,
        delivered: Option<SnapshotMeta>,
    },
    /// From the transport.
    Unreachable(NodeId),
    /// From the apply thread: what the state amounts to at a position that
    /// every replica reports.
    Checkpoint(Checkpoint),
    /// A peer said hello: its addresses may be new.
    PeersChanged,
    /// A peer showed a committed membership that does not name this node.
    Excluded(MembershipProof),
    /// Another promotion policy.
    Autopilot(AutopilotConfig),
    /// What storage says of the members' labels.
    Labels(Labels),
    /// This node is about to propose the steps of a restore.
    RestoreBegins(u128),
    /// It proposes no more of them.
    RestoreEnds(u128),
    /// The node is being sealed.
    Stop,
}

impl Event {
    fn proposal(
        command: &Command,
        term: Option<Term>,
        accepted: Option<oneshot::Sender<Result<(), PhysicalError>>>,
        outcome: oneshot::Sender<ProposalResult>,
        permit: Option<Permit>,
    ) -> Self {
        Self::Propose(Proposal {
            payload: EntryPayload::Command(crate::codec::encode_command(command)),
            reply: ProposalReply {
                accepted,
                outcome,
                displaced_is_undone: true,
                term,
                _permit: permit,
            },
        })
    }

    /// Answers the caller of an event that the Raft thread will not handle.
    pub fn refuse(self, error: &PhysicalError) {
        match self {
            Self::Propose(Proposal { reply, .. })
            | Self::ProposeAfter(_, Proposal { reply, .. })
            | Self::Change(Change { reply, .. }) => {
                reply.finish(Err(error.clone()));
            }
            Self::Read(reply) | Self::AwaitApplied(_, reply) => {
                let _ = reply.send(Err(error.clone()));
            }
            _ => {}
        }
    }
}

/// A peer's message for the healer.
pub(crate) struct Inbound {
    pub from: NodeId,
    pub message: StorageMessage,
    /// Counts it while it is queued.
    _permit: Permit,
}

/// Gets the result of [`Wal::retire`](crate::wal::Wal::retire).
pub(crate) type RetireReply = oneshot::Sender<Option<LogIndex>>;

/// A membership change that somebody waits for.
pub(crate) struct Change {
    /// What is asked for.
    pub wish: Wish,
    /// Even at the cost of the quorum.
    pub is_forced: bool,
    /// Who waits.
    pub reply: ProposalReply,
}

/// What may be asked of the membership.
pub(crate) enum Wish {
    /// To be made in one step.
    Changes(Vec<MembershipChange>),
    /// To let somebody in who has proved himself, if nobody is in the way.
    Admission(JoinRequest),
}

/// A command on its way into the log.
pub(crate) struct Proposal {
    /// Encoded [`Command`].
    pub payload: EntryPayload,
    /// Who waits.
    pub reply: ProposalReply,
}

/// What a proposal may be told.
pub(crate) type ProposalResult = Result<Outcome, PhysicalError>;

/// Those waiting for a proposal; dropping it unanswered means "unknown".
pub(crate) struct ProposalReply {
    /// Told as soon as the entry has its place in the log.
    pub accepted: Option<oneshot::Sender<Result<(), PhysicalError>>>,
    /// Told when the entry is applied, or certainly never will be.
    pub outcome: oneshot::Sender<ProposalResult>,
    /// Another entry in its place proves that this one never took effect;
    /// false for membership changes, which another leader may complete.
    pub displaced_is_undone: bool,
    /// The only term in which it may be appended, if there is one.
    pub term: Option<Term>,
    /// Held until answered: bounds what is in flight.
    pub _permit: Option<Permit>,
}

impl ProposalReply {
    /// The entry has its place.
    pub fn accept(&mut self) {
        if let Some(accepted) = self.accepted.take() {
            // The caller may have stopped waiting: nothing to do then.
            let _ = accepted.send(Ok(()));
        }
    }

    /// The final answer.
    pub fn finish(mut self, result: ProposalResult) {
        if let Some(accepted) = self.accepted.take() {
            let _ = accepted.send(result.clone().map(|_| ()));
        }
        let _ = self.outcome.send(result);
    }

    /// Another entry took the place.
    pub fn displaced(self) {
        let error = if self.displaced_is_undone {
            PhysicalError::NotLeader
        } else {
            PhysicalError::OutcomeUnknown {
                reason: "leadership changed before the change was committed".into(),
            }
        };
        self.finish(Err(error));
    }
}

/// Someone waiting for a confirmed picture.
pub(crate) type ReadReply = oneshot::Sender<Result<Arc<View>, PhysicalError>>;

/// A proposal in the log, waiting for its index.
pub(crate) struct Waiter {
    /// Term of the entry it waits for.
    pub term: Term,
    /// Who.
    pub reply: ProposalReply,
}

/// Waiters whose entries are about to be applied, in log order.
pub(crate) type DueWaiters = Vec<(LogIndex, ProposalReply)>;

/// The sending side of the raft thread's queue.
#[derive(Clone)]
pub(crate) struct EventSender {
    queue: queue::Sender<Event>,
    callers: Permits,
    messages: Permits,
}

impl EventSender {
    pub fn new() -> (Self, queue::Receiver<Event>) {
        Self::bounded(CALLERS_MAX, MESSAGES_MAX)
    }

    /// With room for so many callers and messages of peers.
    pub fn bounded(callers_max: usize, messages_max: usize) -> (Self, queue::Receiver<Event>) {
        let (queue, receiver) = queue::channel();
        let sender = Self {
            queue,
            callers: Permits::new(callers_max),
            messages: Permits::new(messages_max),
        };
        (sender, receiver)
    }

    /// Sends; false when the thread has ended.
    pub fn send(&self, event: Event) -> bool {
        self.queue.send(event).is_ok()
    }

    /// A message of a peer; dropped when too many are queued, as a network
    /// would.
    pub fn deliver(&self, from: NodeId, incarnation: Incarnation, message: Message) {
        if let Some(_permit) = self.messages.take() {
            self.send(Event::Message {
                from,
                incarnation,
                message,
                _permit,
            });
        }
    }

    /// The same of a word about lost entries.
    pub fn deliver_repair(&self, from: NodeId, message: RepairMessage) {
        if let Some(_permit) = self.messages.take() {
            self.send(Event::Repair {
                from,
                message,
                _permit,
            });
        }
    }

    /// As [`Self::deliver`], for the healer.
    pub fn deliver_storage(&self, from: NodeId, message: StorageMessage) {
        if let Some(_permit) = self.messages.take() {
            self.send(Event::Storage(Inbound {
                from,
                message,
                _permit,
            }));
        }
    }

    /// Proposes; the receiver is told the outcome.
    ///
    /// # Errors
    /// `Busy` when too many callers wait; `NotRunning`.
    pub fn propose(
        &self,
        command: &Command,
    ) -> Result<oneshot::Receiver<ProposalResult>, PhysicalError> {
        let (proposal, outcome) = self.proposal(None, command)?;
        self.send_or_stopped(proposal)?;
        Ok(outcome)
    }

    /// Prepares a proposal for [`Self::send_requests`]. With a `term`, the outcome is
    /// `NotLeader` unless this node appends the command in that term.
    pub fn proposal(
        &self,
        term: Option<Term>,
        command: &Command,
    ) -> Result<(Event, oneshot::Receiver<ProposalResult>), PhysicalError> {
        let permit = self.callers.take().ok_or(PhysicalError::Busy)?;
        let (outcome, receiver) = oneshot::channel();
        let event = Event::proposal(command, term, None, outcome, Some(permit));
        Ok((event, receiver))
    }

    /// Proposes `command` as the entry that directly follows `index`, in `term`.
    pub fn propose_after(
        &self,
        index: LogIndex,
        term: Term,
        command: &Command,
    ) -> Result<oneshot::Receiver<ProposalResult>, PhysicalError> {
        let (Event::Propose(proposal), outcome) = self.proposal(Some(term), command)? else {
            unreachable!("`proposal` makes a proposal");
        };
        self.send_or_stopped(Event::ProposeAfter(index, proposal))?;
        Ok(outcome)
    }

    /// Queues all requests in one step, or refuses them if the Raft thread has ended.
    pub fn send_requests(&self, requests: Vec<Event>) {
        if let Err(queue::Closed(requests)) = self.queue.send_all(requests) {
            for request in requests {
                request.refuse(&PhysicalError::NotRunning);
            }
        }
    }

    /// Proposes without counting against the callers' bound; tells separately
    /// when the entry has its place, so that an order can be kept.
    ///
    /// # Errors
    /// `NotRunning`.
    pub fn propose_in_order(&self, command: &Command) -> Result<OrderedProposal, PhysicalError> {
        let (accepted, accepted_receiver) = oneshot::channel();
        let (outcome, receiver) = oneshot::channel();
        self.send_or_stopped(Event::proposal(
            command,
            None,
            Some(accepted),
            outcome,
            None,
        ))?;
        Ok(OrderedProposal {
            accepted: accepted_receiver,
            outcome: receiver,
        })
    }

    /// Says that this node conducts a restore, until the guard is dropped. What
    /// nobody conducts is discarded.
    pub fn conduct_restore(&self, id: u128) -> ConductedRestore {
        self.send(Event::RestoreBegins(id));
        ConductedRestore {
            events: self.clone(),
            id,
        }
    }

    /// Asks for a confirmed picture.
    ///
    /// # Errors
    /// `NotRunning`.
    #[cfg_attr(
        not(feature = "sim"),
        allow(dead_code, reason = "servers batch their reads")
    )]
    pub fn read(
        &self,
    ) -> Result<oneshot::Receiver<Result<Arc<View>, PhysicalError>>, PhysicalError> {
        let (reply, receiver) = oneshot::channel();
        self.send_or_stopped(Event::Read(reply))?;
        Ok(receiver)
    }

    /// Asks for a membership change; unless forced, one that costs the quorum
    /// is refused.
    ///
    /// # Errors
    /// `NotRunning`.
    pub fn change(
        &self,
        changes: Vec<MembershipChange>,
        is_forced: bool,
    ) -> Result<oneshot::Receiver<ProposalResult>, PhysicalError> {
        self.wish(Wish::Changes(changes), is_forced)
    }

    /// Asks to let a joiner in.
    ///
    /// # Errors
    /// `NotRunning`.
    pub fn admit(
        &self,
        joiner: JoinRequest,
    ) -> Result<oneshot::Receiver<ProposalResult>, PhysicalError> {
        self.wish(Wish::Admission(joiner), false)
    }

    fn wish(
        &self,
        wish: Wish,
        is_forced: bool,
    ) -> Result<oneshot::Receiver<ProposalResult>, PhysicalError> {
        let (outcome, receiver) = oneshot::channel();
        let reply = ProposalReply {
            accepted: None,
            outcome,
            displaced_is_undone: false,
            term: None,
            _permit: None,
        };
        self.send_or_stopped(Event::Change(Change {
            wish,
            is_forced,
            reply,
        }))?;
        Ok(receiver)
    }

    /// Asks to hand leadership over.
    ///
    /// # Errors
    /// `NotRunning`.
    pub fn transfer(
        &self,
        target: Option<NodeId>,
    ) -> Result<oneshot::Receiver<Result<NodeId, Rejection>>, PhysicalError> {
        let (reply, receiver) = oneshot::channel();
        self.send_or_stopped(Event::Transfer { target, reply })?;
        Ok(receiver)
    }

    fn send_or_stopped(&self, event: Event) -> Result<(), PhysicalError> {
        if self.send(event) {
            Ok(())
        } else {
            Err(PhysicalError::NotRunning)
        }
    }
}

/// The two answers to a proposal whose order matters.
pub(crate) struct OrderedProposal {
    /// It has its place in the log.
    pub accepted: oneshot::Receiver<Result<(), PhysicalError>>,
    /// What became of it.
    pub outcome: oneshot::Receiver<ProposalResult>,
}

/// A restore whose steps this node proposes.
#[doc(hidden)]
pub struct ConductedRestore {
    events: EventSender,
    id: u128,
}

impl Drop for ConductedRestore {
    fn drop(&mut self) {
        self.events.send(Event::RestoreEnds(self.id));
    }
}

/// What a rejection means to the layers above; `membership` supplies the names.
pub(crate) fn refusal(rejection: Rejection, membership: &Membership) -> PhysicalError {
    let reason = || with_names(&rejection.to_string(), member_names(membership));
    match rejection {
        Rejection::NotLeader { .. } => PhysicalError::NotLeader,
        // Nothing was begun: the caller may simply try again.
        Rejection::Busy { .. } | Rejection::ChangeInProgress { .. } => PhysicalError::Busy,
        // The caller found it by name, so a concurrent change has removed it.
        Rejection::InvalidChange(ChangeError::UnknownMember(_)) => PhysicalError::Refused {
            reason: "membership change refused: the node is no longer a member".into(),
        },
        Rejection::InvalidChange(_) | Rejection::InvalidTarget(_) => {
            PhysicalError::Refused { reason: reason() }
        }
        Rejection::Diverged(_) => PhysicalError::Failed { reason: reason() },
        Rejection::NotCaughtUp { .. }
        | Rejection::Transferring
        | Rejection::Unconfirmed
        | Rejection::Removed => PhysicalError::Unavailable { reason: reason() },
    }
}

/// Callers waiting for a proposal, at most.
const CALLERS_MAX: usize = 4096;
/// Messages of peers in the queue, at most.
const MESSAGES_MAX: usize = 4096;
