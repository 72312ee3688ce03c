//! Tentative views and batches of requests, without a runtime or a clock.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::{ManualNode, StoreMachine, Ticket, payload};
use crate::store::View;
use crate::sync::oneshot;
use crate::types::{Command, Outcome, Term};
use holdfast_node::events::Event;

/// Requests that wait to be queued for the Raft thread together. The caller decides when,
/// as the server's batcher does. Dropping it leaves their outcome unknown.
#[derive(Default)]
pub struct Batch(Vec<Event<StoreMachine>>);

/// Someone waiting for a leader's view at its commit index.
pub struct TentativeView(Pin<Box<dyn Future<Output = Option<Arc<View>>>>>);

impl Batch {
    /// Adds a proposal. With a `term`, it may be appended only in that term.
    pub fn propose(
        &mut self,
        node: &ManualNode,
        term: Option<Term>,
        command: &Command,
    ) -> Ticket<Outcome> {
        let proposal = node.0.session.events.proposal(term, payload(command));
        Ticket::outcome(proposal.map(|(proposal, outcome)| {
            self.0.push(Event::Propose(proposal));
            outcome
        }))
    }

    /// Adds a linearizable read.
    pub fn read(&mut self) -> Ticket<Arc<View>> {
        let (reply, view) = oneshot::channel();
        self.0.push(Event::Read(reply));
        Ticket::new(Ok(view), |it| it.view.clone())
    }

    /// Queues the batch for the node's Raft thread.
    pub fn submit(self, node: &ManualNode) {
        node.0.session.events.send_all(self.0);
    }

    /// How many reads it holds.
    pub fn reads(&self) -> usize {
        let reads = self.0.iter().filter(|it| matches!(it, Event::Read(_)));
        reads.count()
    }

    /// How many proposals it holds.
    pub fn writes(&self) -> usize {
        self.0.len() - self.reads()
    }
}

impl TentativeView {
    /// Asks the node for a view without ReadIndex, once it is polled.
    pub fn of(node: &ManualNode) -> Self {
        let (context, events) = (
            node.0.session.context.clone(),
            node.0.session.events.clone(),
        );
        let applied = |index| async move {
            let (reply, applied) = oneshot::channel();
            events.send(Event::AwaitApplied(index, reply));
            applied.await.ok()?.ok()
        };
        Self(Box::pin(
            async move { context.board.tentative(applied).await },
        ))
    }

    /// The view, or `None` if the node has none to offer. Do not poll again after that.
    pub fn poll(&mut self) -> Poll<Option<Arc<View>>> {
        let mut context = Context::from_waker(Waker::noop());
        self.0.as_mut().poll(&mut context)
    }
}
