//! What the node does with the input of the transport.
//!
//! | A peer refuses this node because | This node |
//! |---|---|
//! | its process is a copy, or its directory was rolled back | verifies that, and stops for good |
//! | a committed membership excludes its incarnation | passes that membership to the core |
//! | of anything else | retries, with backoff |

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::contacts::Handshakes;
use crate::context::Context;
use crate::events::{Event, Events};
use crate::lock::Lock;
use crate::machine::StateMachine;
use crate::raft::Input;
use crate::snapshots::transfer::{AlreadyApplied, Incoming};
use crate::transport::{
    Goodbye, Handler, Hello, PeerMessage, PeerNames, Refuser, Service, SinkError, SnapshotOffer,
    SnapshotSink,
};
use crate::types::{Incarnation, LogIndex, NodeId};

/// The most peers whose last refusal is kept.
const LOGGED_MAX: usize = 256;

pub struct PeerHandler<M: StateMachine> {
    pub context: Arc<Context<M>>,
    pub events: Arc<Events<M>>,
    pub handshakes: Handshakes,
    pub incoming: Incoming,
    pub names: PeerNames,
    /// The applied index during a log repair. The published view may then be newer but damaged,
    /// and must not make a snapshot seem needless.
    applied: Option<LogIndex>,
    /// The last refusal of each peer, so that retries do not repeat it in the log.
    logged: Mutex<BTreeMap<NodeId, String>>,
}

impl<M: StateMachine> PeerHandler<M> {
    pub fn new(
        context: &Arc<Context<M>>,
        events: &Arc<Events<M>>,
        applied: Option<LogIndex>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            events: Arc::clone(events),
            handshakes: Handshakes::default(),
            incoming: Incoming::default(),
            names: PeerNames::default(),
            applied,
            logged: Mutex::default(),
        }
    }

    /// Whether this process must not act as its member, as far as it can verify the claim.
    fn is_fatal(&self, goodbye: &Goodbye) -> bool {
        let directory = &self.context.directory;
        let own = &directory.identity;
        match goodbye {
            Goodbye::Copied {
                incarnation,
                refused,
                other,
                ..
            } => *incarnation == own.incarnation && *refused == own.run && *other != own.run,
            Goodbye::RolledBack { acknowledged, .. } => directory.durable.now() < *acknowledged,
            _ => false,
        }
    }

    fn explain(&self, goodbye: &Goodbye) -> String {
        match goodbye {
            Goodbye::Copied { .. } | Goodbye::RolledBack { .. } => {
                format!("{goodbye}. {}", self.context.directory.advice.restored)
            }
            _ => goodbye.to_string(),
        }
    }

    fn log_refusal(&self, id: NodeId, goodbye: &Goodbye, refuser: Refuser) {
        let (text, mut logged) = (self.explain(goodbye), self.logged.locked());
        if logged.get(&id) == Some(&text) {
            return;
        }
        let (peer, reason) = (self.names.of(id), self.names.applied_to(&text));
        match (refuser, goodbye.is_lasting()) {
            (_, false) => tracing::debug!(peer, reason, "peer connection temporarily refused"),
            (Refuser::This, true) => tracing::warn!(peer, reason, "refused a peer"),
            (Refuser::Peer, true) => tracing::warn!(peer, reason, "refused by a peer"),
        }
        if logged.len() < LOGGED_MAX || logged.contains_key(&id) {
            logged.insert(id, text);
        }
    }
}

impl<M: StateMachine> Handler for PeerHandler<M> {
    fn message(&self, from: NodeId, incarnation: Incarnation, message: PeerMessage) {
        self.events.deliver(from, incarnation, message);
    }

    fn flush(&self) {
        self.events.flush();
    }

    fn unreachable(&self, peer: NodeId) {
        self.events.input(Input::Unreachable(peer));
    }

    fn refused(&self, peer: NodeId, goodbye: &Goodbye, refuser: Refuser) {
        self.log_refusal(peer, goodbye, refuser);
        if refuser == Refuser::This {
            return;
        }
        if self.is_fatal(goodbye) {
            let reason = format!(
                "{} reported: {}",
                self.names.of(peer),
                self.explain(goodbye)
            );
            self.context.monitor.failure.refuse(&reason);
            self.events.send(Event::Stop);
        } else if let Some(proof) = goodbye.proof() {
            self.events.send(Event::Excluded(proof.clone()));
        }
    }

    fn accept(&self, hello: &Hello, _service: Service) -> Result<(), Goodbye> {
        if self.handshakes.note(hello) {
            self.events.send(Event::PeersChanged);
        }
        Ok(())
    }

    fn snapshot(
        &self,
        _: NodeId,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SinkError> {
        let applied = self.applied.unwrap_or(self.context.board.applied());
        if !(self.context.snapshots).is_wanted(offer.meta.index, applied) {
            // A response was lost, and the leader has purged the entries that it acknowledged.
            // After a refusal, the leader would offer the same snapshot for ever.
            return Ok(Box::new(AlreadyApplied(offer.bytes)));
        }
        self.incoming.begin(&self.context.snapshots, offer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{owners, session};
    use crate::transport::{DurableEnd, Run};
    use crate::types::Term;

    fn end(term: u64, index: u64) -> DurableEnd {
        DurableEnd {
            term: Term(term),
            index: LogIndex(index),
        }
    }

    /// Whether the node stops when a peer says this.
    fn stops(goodbye: &Goodbye, refuser: Refuser) -> bool {
        let mut owners = owners(&crate::disk::MemoryDisk::new());
        let own = &mut owners.directory.identity;
        (own.incarnation, own.run) = (Incarnation(20), Run { number: 5, id: 50 });
        let session = session(owners);
        session.directory.durable.set(end(3, 40));
        PeerHandler::new(&session.context, &session.events, None).refused(
            NodeId(1),
            goodbye,
            refuser,
        );
        session.monitor.failure.is_refusal()
    }

    #[test]
    fn node_stops_only_for_what_is_true_of_it() {
        let copied = |incarnation, refused, other| Goodbye::Copied {
            name: "n2".to_owned(),
            incarnation: Incarnation(incarnation),
            refused: Run {
                number: refused,
                id: 10 * refused,
            },
            other: Run {
                number: other,
                id: 10 * other,
            },
            answers: true,
        };
        let rolled_back = |acknowledged| Goodbye::RolledBack {
            name: "n2".to_owned(),
            acknowledged,
            found: end(1, 1),
        };
        for (goodbye, expected) in [
            (copied(20, 5, 6), true),
            (copied(21, 5, 6), false),
            (copied(20, 4, 6), false),
            (copied(20, 5, 5), false),
            (rolled_back(end(3, 41)), true),
            (rolled_back(end(4, 0)), true),
            (rolled_back(end(3, 40)), false),
            (Goodbye::WrongCluster, false),
            (Goodbye::NotMember { proof: None }, false),
        ] {
            assert_eq!(stops(&goodbye, Refuser::Peer), expected, "{goodbye}");
            assert!(!stops(&goodbye, Refuser::This), "{goodbye}");
        }
    }
}
