//! Carries a follower's proposals to the leader.
//!
//! The leader responds with each entry's index and term, before it can announce the commit. The
//! follower then waits for that entry as a leader does for its own, and takes the output from its
//! own state machine. A command is sent once, so a lost message leaves its outcome unknown.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::Error;
use crate::events::ProposalReply;
use crate::machine::StateMachine;
use crate::raft::RequestId;
use crate::transport::forwarded::{ForwardMessage, Refusal};
use crate::types::{LogIndex, Millis, NodeId, Term};

/// A message takes no further command at this size.
const MESSAGE_BYTES: usize = 1 << 20;
/// Commands share a connection with Raft's responses, which must not wait long behind them.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// How long a follower waits for the response of a former leader. After a transfer, that one still
/// responds.
const GRACE: Millis = Millis(500);

pub struct Forwarder<M: StateMachine> {
    /// Starts at random, so that a response from before a restart matches no command.
    last_number: u64,
    waiting: BTreeMap<u64, Waiting<M>>,
    waiting_bytes: usize,
    /// On the leader: the sender and number of each command that the core has not answered.
    origins: BTreeMap<RequestId, (NodeId, u64)>,
    /// The messages of this turn, with their sizes.
    outbox: Vec<(NodeId, ForwardMessage, usize)>,
}

struct Waiting<M: StateMachine> {
    leader: NodeId,
    bytes: usize,
    /// When this node noticed that it follows that leader no longer.
    orphaned_at: Option<Millis>,
    reply: ProposalReply<M>,
}

impl<M: StateMachine> Forwarder<M> {
    pub fn new(seed: u64) -> Self {
        Self {
            last_number: seed,
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            origins: BTreeMap::new(),
            outbox: Vec::new(),
        }
    }

    /// The commands that are on their way to a log.
    pub fn count(&self) -> u64 {
        (self.waiting.len() + self.origins.len()) as u64
    }

    pub fn is_full(&self) -> bool {
        WAITING_BYTES_MAX <= self.waiting_bytes
    }

    pub fn forward(&mut self, leader: NodeId, command: Arc<[u8]>, reply: ProposalReply<M>) {
        self.last_number = self.last_number.wrapping_add(1);
        let (number, bytes) = (self.last_number, command.len());
        let before = self.waiting.insert(
            number,
            Waiting {
                leader,
                bytes,
                orphaned_at: None,
                reply,
            },
        );
        assert!(before.is_none());
        self.waiting_bytes += bytes;
        match self.outbox.last_mut() {
            Some((to, ForwardMessage::Commands(all), size))
                if *to == leader && *size < MESSAGE_BYTES =>
            {
                all.push((number, command));
                *size += bytes;
            }
            _ => self.outbox.push((
                leader,
                ForwardMessage::Commands(vec![(number, command)]),
                bytes,
            )),
        }
    }

    /// The caller of a command for which `from` has responded.
    pub fn take(&mut self, from: NodeId, number: u64) -> Option<ProposalReply<M>> {
        self.waiting.get(&number).filter(|it| it.leader == from)?;
        let taken = self.waiting.remove(&number)?;
        self.waiting_bytes -= taken.bytes;
        Some(taken.reply)
    }

    /// Ends the wait for a former leader, and forgets the callers that have stopped waiting.
    pub fn review(&mut self, leader: Option<NodeId>, now: Millis) {
        self.waiting_bytes = 0;
        for (number, mut it) in std::mem::take(&mut self.waiting) {
            if Some(it.leader) != leader {
                it.orphaned_at.get_or_insert(now);
            }
            if it.orphaned_at.is_some_and(|at| at.0 + GRACE.0 <= now.0) {
                let reason = "the leader changed before it confirmed the forwarded command";
                it.reply.finish(Err(Error::OutcomeUnknown(reason.into())));
            } else if !it.reply.is_closed() {
                self.waiting_bytes += it.bytes;
                self.waiting.insert(number, it);
            }
        }
    }

    /// Notes that the core gets a peer's command as request `id`.
    pub fn expect(&mut self, id: RequestId, from: NodeId, number: u64) {
        assert!(self.origins.insert(id, (from, number)).is_none());
    }

    /// Responds to the peer, if request `id` is its command.
    pub fn respond(&mut self, id: RequestId, placement: Result<(LogIndex, Term), Error>) {
        let Some((from, number)) = self.origins.remove(&id) else {
            return;
        };
        let result = (number, placement.map_err(refusal_for));
        match self.outbox.iter_mut().rfind(|(to, ..)| *to == from) {
            Some((_, ForwardMessage::Results(all), _)) => all.push(result),
            _ => self
                .outbox
                .push((from, ForwardMessage::Results(vec![result]), 0)),
        }
    }

    pub fn take_messages(&mut self) -> impl Iterator<Item = (NodeId, ForwardMessage)> {
        self.outbox.drain(..).map(|(to, message, _)| (to, message))
    }
}

fn refusal_for(error: Error) -> Refusal {
    match error {
        Error::NotLeader => Refusal::NotLeader,
        Error::Busy => Refusal::Busy,
        other => Refusal::Unavailable(other.to_string()),
    }
}

// A `From` for the public error would break the type inference of released programs.
pub fn error_for(refusal: Refusal) -> Error {
    match refusal {
        Refusal::NotLeader => Error::NotLeader,
        Refusal::Busy => Error::Busy,
        Refusal::Unavailable(reason) => Error::Unavailable(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::Proposal;
    use crate::tests::Journal;
    use crate::types::EntryPayload;

    #[test]
    fn former_leader_gets_a_moment_to_respond_and_then_the_outcome_is_unknown() {
        let (mut forwarder, [old, new]) = (Forwarder::<Journal>::new(u64::MAX), [1, 2].map(NodeId));
        let [_answered, mut lost, mut current] = [old, old, new].map(|leader| {
            let (proposal, outcome) = Proposal::new(EntryPayload::Noop);
            forwarder.forward(
                leader,
                vec![0; WAITING_BYTES_MAX / 2].into(),
                proposal.reply,
            );
            outcome
        });
        assert_eq!(forwarder.take_messages().count(), 3);
        forwarder.review(Some(new), Millis(100));
        assert!(forwarder.take(new, 0).is_none());
        assert!(forwarder.take(old, 0).is_some());
        assert!(forwarder.is_full());
        forwarder.review(Some(new), Millis(100 + GRACE.0));
        assert!(!forwarder.is_full());
        assert!(matches!(lost.try_recv(), Ok(Err(Error::OutcomeUnknown(_)))));
        assert!(current.try_recv().is_err());
    }
}
