//! The callers that wait for the core. None is told of a failure unless that is certain.

use std::collections::BTreeMap;

use super::apply::Waiters;
use crate::error::Error;
use crate::events::{ProposalReply, ReadReply, Reply};
use crate::machine::StateMachine;
use crate::raft::RequestId;
use crate::types::{Entry, LogIndex, NodeId, Term};

/// The callers of one request to the core.
pub enum Request<M: StateMachine> {
    Proposal(ProposalReply<M>),
    Reads(Vec<ReadReply<M>>),
    Transfer(Reply<NodeId>),
}

impl<M: StateMachine> Request<M> {
    pub fn fail(self, error: Error) {
        match self {
            Self::Proposal(reply) => reply.finish(Err(error)),
            // Any member may read, so another node would not do better.
            Self::Reads(_) if error == Error::NotLeader => {
                self.fail(Error::Unavailable("no leader is known".into()));
            }
            Self::Reads(all) => (all.into_iter()).for_each(|it| drop(it.send(Err(error.clone())))),
            Self::Transfer(reply) => drop(reply.send(Err(error))),
        }
    }
}

pub struct Pending<M: StateMachine> {
    last_id: u64,
    requests: BTreeMap<RequestId, Request<M>>,
    /// Proposals in the log. Two at one index differ in their terms.
    appended: BTreeMap<(LogIndex, RequestId), (Term, ProposalReply<M>)>,
}

impl<M: StateMachine> Default for Pending<M> {
    fn default() -> Self {
        Self {
            last_id: 0,
            requests: BTreeMap::new(),
            appended: BTreeMap::new(),
        }
    }
}

impl<M: StateMachine> Pending<M> {
    /// An id for a request without a caller.
    pub fn next_id(&mut self) -> RequestId {
        self.last_id += 1;
        RequestId(self.last_id)
    }

    pub fn add(&mut self, request: Request<M>) -> RequestId {
        let id = self.next_id();
        self.requests.insert(id, request);
        id
    }

    pub fn take(&mut self, id: RequestId) -> Option<Request<M>> {
        assert!(id.0 <= self.last_id);
        self.requests.remove(&id)
    }

    /// The requests that the core has not answered. Under load, nearly all are proposals.
    pub fn unappended_count(&self) -> u64 {
        self.requests.len() as u64
    }

    /// The core has appended a proposal.
    pub fn accept(&mut self, id: RequestId, index: LogIndex, term: Term) {
        if let Some(Request::Proposal(mut reply)) = self.take(id) {
            let is_allowed = reply.term.is_none_or(|required| required == term);
            assert!(is_allowed, "a proposal was appended outside its term");
            reply.accept();
            self.appended.insert((index, id), (term, reply));
        }
    }

    /// Forgets the callers that have stopped waiting.
    pub fn prune(&mut self) {
        self.appended.retain(|_, (_, reply)| !reply.is_closed());
        for request in self.requests.values_mut() {
            if let Request::Reads(replies) = request {
                replies.retain(|reply| !reply.is_closed());
            }
        }
    }

    /// Takes the callers of committed entries, and fails those whose entry was overwritten.
    pub fn committed(&mut self, entries: &[Entry]) -> Waiters<M> {
        let mut waiters = Vec::new();
        for entry in entries {
            while let Some(first) = self.appended.first_entry()
                && first.key().0 <= entry.index
            {
                let ((index, _), (term, reply)) = first.remove_entry();
                assert_eq!(index, entry.index, "no caller is left behind");
                match term == entry.term {
                    true => waiters.push((index, reply)),
                    false => reply.overwritten(),
                }
            }
        }
        waiters
    }

    /// This node will not learn the outcome of the entries up to `through`.
    pub fn abandon(&mut self, through: LogIndex, reason: &str) {
        while let Some(first) = self.appended.first_entry()
            && first.key().0 <= through
        {
            (first.remove().1).finish(Err(Error::OutcomeUnknown(reason.to_owned())));
        }
    }

    /// Replies to all callers, because the Raft loop ends.
    pub fn close(&mut self, error: &Error) {
        for request in std::mem::take(&mut self.requests).into_values() {
            request.fail(error.clone());
        }
        let reason = format!("the node stopped before the write was committed: {error}");
        self.abandon(LogIndex(u64::MAX), &reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::Proposal;
    use crate::tests::{Journal, entry};
    use crate::types::EntryPayload;

    // Other nodes may still commit an entry of this log, so it has not certainly failed (C9).
    #[test]
    fn write_in_the_log_of_a_stopped_node_is_unknown() {
        let mut pending = Pending::<Journal>::default();
        let outcomes = [None, Some(2), Some(4), Some(9)].map(|index| {
            let (proposal, outcome) = Proposal::new(EntryPayload::Noop);
            let id = pending.add(Request::Proposal(proposal.reply));
            index.inspect(|it| pending.accept(id, LogIndex(*it), Term(2)));
            outcome
        });
        assert!(pending.committed(&[entry(1), entry(2)]).is_empty());
        pending.abandon(LogIndex(5), "a snapshot");
        pending.close(&Error::NotRunning);
        let [queued, overwritten, covered, left] = outcomes.map(|mut it| it.try_recv().unwrap());
        assert_eq!(queued, Err(Error::NotRunning));
        assert_eq!(overwritten, Err(Error::NotLeader));
        assert_eq!(covered, Err(Error::OutcomeUnknown("a snapshot".into())));
        assert!(matches!(left, Err(Error::OutcomeUnknown(_))));
    }
}
