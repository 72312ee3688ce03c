//! Steps a [`Raft`] in batches and turns its effects, in order, into calls on traits.

use std::sync::Arc;

use holdfast_consensus::raft;
use holdfast_node::driver as internal;
pub use holdfast_node::driver::{Log, LogReader, Machine, Requests, Unread};

use super::message::Message;
use super::released_only;
use crate::raft::{Divergence, Effect, Input, Mismatch, Raft, Rejection, RequestId, Status};
use crate::types::{
    Entry, LogIndex, LogWrite, Mark, Membership, Millis, NodeId, SnapshotMeta, Term,
};

/// The other members. It never blocks, and drops what it cannot send.
pub trait Network {
    fn send(&mut self, to: NodeId, message: Message);
    /// Streams the newest snapshot if it covers `least`. Ends with [`Input::SnapshotStreamed`].
    fn stream_snapshot(&mut self, to: NodeId, least: LogIndex);
    /// Another membership is active.
    fn set_members(&mut self, index: LogIndex, membership: Arc<Membership>);
}

/// Everything that a driver acts upon.
pub trait Ports: Log + LogReader + Network + Machine + Requests {}

impl<P: Log + LogReader + Network + Machine + Requests> Ports for P {}

/// Lets a simulator observe the core's inputs and effects, and crash a node between two effects.
pub trait Tap: Send {
    /// The core has handled `inputs`. The driver has executed none of `effects` yet.
    fn stepped(&mut self, now: Millis, inputs: &[Input], effects: &[Effect], status: &Status);
    /// Whether the node survives until the next effect. After `false`, the driver does nothing.
    fn lives(&mut self) -> bool;
}

/// The core, and the messages that wait for its writes to become durable.
pub struct Driver {
    inner: internal::Driver<Raft>,
}

struct Adapter<T> {
    inner: T,
}

delegate! {
    impl Driver {
        #[must_use] pub fn new(raft: Raft) -> Self => Self { inner: internal::Driver::new(raft) };
        /// Reports every later step to `tap`.
        pub fn watch(&mut self, tap: Box<dyn Tap>) =>
            self.inner.watch(Box::new(Adapter { inner: tap }));
        /// Executes the core's initial effects, which announce the recovered membership.
        pub fn begin<P: Ports>(&mut self, now: Millis, ports: &mut P) =>
            self.inner.begin(now, &mut Adapter::<&mut dyn Ports> { inner: ports });
        /// Queues an input for [`Self::step`].
        pub fn push(&mut self, input: Input);
        /// Steps the core with all queued inputs, and executes its effects.
        pub fn step<P: Ports>(&mut self, now: Millis, ports: &mut P) =>
            self.inner.step(now, &mut Adapter::<&mut dyn Ports> { inner: ports });
        /// When the core needs its next tick.
        #[must_use] pub fn next_deadline(&self) -> Millis => self.raft().next_deadline();
        #[must_use] pub fn status(&self) -> Status => self.raft().status();
        #[must_use] pub fn raft(&self) -> &Raft;
    }
    impl internal::Tap for Adapter<Box<dyn Tap>> {
        fn stepped(&mut self, now: Millis, inputs: &[raft::Input], effects: &[raft::Effect],
            status: &Status) => self.inner.stepped(
                now, &released_only(inputs.to_vec()), &released_only(effects.to_vec()), status);
        fn lives(&mut self) -> bool;
    }
    impl internal::Network for Adapter<&mut dyn Ports> {
        fn send(&mut self, to: NodeId, message: raft::message::Message) =>
            if let Ok(message) = message.try_into() { self.inner.send(to, message) };
        fn stream_snapshot(&mut self, to: NodeId, least: LogIndex);
        fn set_members(&mut self, index: LogIndex, membership: Arc<Membership>);
    }
    impl Log for Adapter<&mut dyn Ports> {
        fn submit(&mut self, mark: Mark, write: LogWrite);
        fn purge(&mut self, through: LogIndex);
    }
    impl LogReader for Adapter<&mut dyn Ports> {
        fn read(&mut self, first: LogIndex, last: LogIndex, bytes_max: usize)
            -> Result<Vec<Entry>, Unread>;
    }
    impl Machine for Adapter<&mut dyn Ports> {
        fn apply(&mut self, entries: Vec<Entry>);
        fn restore_snapshot(&mut self, meta: SnapshotMeta);
        fn mismatched(&mut self, mismatch: Mismatch);
        fn diverged(&mut self, divergence: Divergence);
        fn set_leader_position(&mut self, position: Option<(Term, LogIndex)>);
    }
    impl Requests for Adapter<&mut dyn Ports> {
        fn accepted(&mut self, id: RequestId, index: LogIndex, term: Term);
        fn already_done(&mut self, id: RequestId);
        fn rejected(&mut self, id: RequestId, reason: Rejection);
        fn read_ready(&mut self, id: RequestId, index: LogIndex);
        fn transfer_started(&mut self, id: RequestId, target: NodeId);
    }
}
