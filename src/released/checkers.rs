//! The released checkers of the simulator, and its notation.

use holdfast_sim::history::{self, Life, Observer as _, Verdict};
use holdfast_sim::{notation, spec};

use super::message::Message;
use crate::raft::{Effect, Input, Recovered, Status};
use crate::types::{ClusterId, LogIndex, Mark, Member, Millis, NodeId};

/// One call of [`Raft::step_all`](crate::raft::Raft::step_all), before its effects are executed.
#[derive(Clone, Copy, Debug)]
pub struct Step<'a> {
    pub life: Life,
    pub now: Millis,
    pub inputs: &'a [Input],
    pub effects: &'a [Effect],
    pub status: &'a Status,
}

/// Checks a simulation. [`holdfast_sim::history::Observer`] describes the events and their order.
#[rustfmt::skip]
pub trait Observer {
    fn started(&mut self, life: Life, recovered: &Recovered, status: &Status) -> Verdict;
    fn stepped(&mut self, step: &Step<'_>) -> Verdict;
    fn sent(&mut self, from: Life, to: NodeId, message: &Message) -> Verdict;
    fn durable(&mut self, life: Life, mark: Mark) -> Verdict;
    fn executed(&mut self, life: Life, first: LogIndex, last: LogIndex, digest: u64) -> Verdict;
    fn crashed(&mut self, life: Life) -> Verdict;
    fn joined(&mut self, _life: Life, _member: &Member) -> Verdict { Ok(()) }
    fn removed(&mut self, _life: Life) -> Verdict { Ok(()) }
    fn put_out(&mut self, _by: (Life, Millis), _out: NodeId, _silence: Millis) -> Verdict { Ok(()) }
    fn shows(&mut self, _life: Life, _before: LogIndex, _seen: LogIndex) -> Verdict { Ok(()) }
    fn hears(&mut self, _life: Life, _clusters: [ClusterId; 2]) -> Verdict { Ok(()) }
    fn repaired(&mut self, _life: Life) -> Verdict { Ok(()) }
}

/// Checks Raft's safety properties against the whole history of a cluster.
#[derive(Default)]
pub struct History {
    inner: history::History,
}

/// Checks that each step refines the abstract specification.
#[derive(Default)]
pub struct Refinement {
    inner: spec::Refinement,
}

delegate! {
    impl History {
        /// Also checks that no joiner takes the name of a live member.
        #[must_use] pub fn of_servers() -> Self => Self { inner: history::History::of_servers() };
        /// The highest commit index of any node so far.
        #[must_use] pub fn highest_commit(&self) -> LogIndex;
        /// The highest index that any read has returned.
        #[must_use] pub fn shown(&self) -> LogIndex;
    }
}

macro_rules! observers {
    ($($owner:ty),*) => { $(debug_as_inner!($owner); delegate! { impl Observer for $owner {
        fn started(&mut self, life: Life, recovered: &Recovered, status: &Status) -> Verdict;
        fn stepped(&mut self, step: &Step<'_>) -> Verdict => self.inner.stepped(&history::Step {
            life: step.life, now: step.now, status: step.status,
            inputs: &Vec::from_iter(step.inputs.iter().cloned().map(Into::into)),
            effects: &Vec::from_iter(step.effects.iter().cloned().map(Into::into)),
        });
        fn sent(&mut self, from: Life, to: NodeId, message: &Message) -> Verdict =>
            self.inner.sent(from, to, &message.clone().into());
        fn durable(&mut self, life: Life, mark: Mark) -> Verdict;
        fn executed(&mut self, life: Life, first: LogIndex, last: LogIndex, digest: u64) -> Verdict;
        fn crashed(&mut self, life: Life) -> Verdict;
        fn joined(&mut self, life: Life, member: &Member) -> Verdict;
        fn removed(&mut self, life: Life) -> Verdict;
        fn put_out(&mut self, by: (Life, Millis), out: NodeId, silence: Millis) -> Verdict;
        fn shows(&mut self, life: Life, before: LogIndex, seen: LogIndex) -> Verdict;
        fn hears(&mut self, life: Life, clusters: [ClusterId; 2]) -> Verdict;
        fn repaired(&mut self, life: Life) -> Verdict;
    } })* };
}

observers!(History, Refinement);

/// Formats a message as one line.
#[must_use]
pub fn message(message: &Message) -> String {
    notation::message(&message.clone().into())
}

/// Formats an effect as one line.
#[must_use]
pub fn effect(effect: &Effect) -> String {
    notation::effect(&effect.clone().into())
}
