//! Steps `Raft` in batches and turns its effects, in order, into calls on traits. The simulator
//! implements the same traits, so it runs the production code. The driver decides nothing, and uses
//! no clock, thread, socket or file.
//!
//! Invariants: a message with `after` is sent only once that mark is durable; held messages keep
//! their order; a durability completion releases them before the core receives it.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::raft::message::Message;
use crate::raft::{Divergence, Effect, Input, Mismatch, Raft, Rejection, RequestId, Status};
use crate::types::{
    Entry, LogIndex, LogWrite, Mark, Membership, Millis, NodeId, Sequence, SnapshotMeta, Term,
};

/// Where log writes go.
pub trait Log {
    /// Begins to make `write` durable; the completion comes back as
    /// [`Input::Durable`] with this mark or a later one.
    fn submit(&mut self, mark: Mark, write: LogWrite);
    /// Allows the log to drop the entries up to `through`.
    fn purge(&mut self, through: LogIndex);
}

/// Where entries too old for the core's memory come from.
pub trait LogReader {
    /// Whether this thread may wait for the disk. If not, the read moves to a later step.
    #[doc(hidden)]
    fn may_wait(&self) -> bool {
        true
    }

    /// Reads `first..=last`, and stops at `bytes_max` after at least one entry.
    fn read(
        &mut self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, Unread>;
}

/// Why the log returned no entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unread {
    /// They are purged, or the node is stopping.
    Gone,
    /// The log is corrupt up to this index.
    Damaged(LogIndex),
}

/// The other members. Never blocks; what cannot be sent is dropped.
pub trait Network {
    /// Sends a message.
    fn send(&mut self, to: NodeId, message: Message);
    /// Streams the newest durable snapshot, if it covers `least`. Completes with
    /// [`Input::SnapshotStreamed`].
    fn stream_snapshot(&mut self, to: NodeId, least: LogIndex);
    /// Another membership is active.
    fn set_members(&mut self, index: LogIndex, membership: Arc<Membership>);
}

/// The replicated state machine.
pub trait Machine {
    /// Applies consecutive committed entries. Completes with [`Input::Applied`].
    fn apply(&mut self, entries: Vec<Entry>);
    /// Replaces the state with this durable snapshot. Completes with [`Input::Applied`].
    fn restore_snapshot(&mut self, meta: SnapshotMeta);
    /// A peer's state differs from this leader's, which an operator should investigate.
    fn mismatched(&mut self, mismatch: Mismatch);
    /// This node's state is wrong, and must no longer be served.
    fn diverged(&mut self, divergence: Divergence);
    /// Receives [`Raft::leader_position`] after each step, before any effect of that
    /// step can reveal a new commit index.
    fn set_leader_position(&mut self, _position: Option<(Term, LogIndex)>) {}
}

/// The clients that wait for a response.
pub trait Requests {
    /// The proposal was appended at this index; its outcome follows when it is applied.
    fn accepted(&mut self, id: RequestId, index: LogIndex, term: Term);
    /// There is nothing to do.
    fn already_done(&mut self, id: RequestId);
    /// The request had no effect.
    fn rejected(&mut self, id: RequestId, reason: Rejection);
    /// May be served once `index` is applied.
    fn read_ready(&mut self, id: RequestId, index: LogIndex);
    /// Leadership is being handed over.
    fn transfer_started(&mut self, id: RequestId, target: NodeId);
}

/// Everything a driver acts upon.
pub trait Ports: Log + LogReader + Network + Machine + Requests {}

impl<P: Log + LogReader + Network + Machine + Requests> Ports for P {}

/// Lets the simulator observe the core's inputs and effects, and crash a node between two effects.
pub trait Tap: Send {
    /// The core handled `inputs`; nothing of `effects` has been carried out.
    fn stepped(&mut self, now: Millis, inputs: &[Input], effects: &[Effect], status: &Status);
    /// Whether the node survives until the next effect. After `false`, the driver does nothing.
    fn lives(&mut self) -> bool;
}

/// The core, or a released type that wraps it.
pub trait HoldsRaft {
    fn raft_mut(&mut self) -> &mut Raft;
}

impl HoldsRaft for Raft {
    fn raft_mut(&mut self) -> &mut Raft {
        self
    }
}

/// The core, and the messages that wait for its writes.
pub struct Driver<R = Raft> {
    raft: R,
    /// Absent in production.
    tap: Option<Box<dyn Tap>>,
    /// The tap has crashed the node.
    is_dead: bool,
    /// For the next step.
    inputs: Vec<Input>,
    /// For the next step, ahead of `inputs`.
    first_inputs: Vec<Input>,
    /// Messages waiting for a mark, by its sequence.
    held: BTreeMap<Sequence, Vec<(NodeId, Message)>>,
    durable: Sequence,
    /// Reads of the log that wait for another thread. Their entries are committed, so they stay valid.
    postponed: Vec<Effect>,
}

impl Driver {
    /// When the core needs its next tick.
    pub fn next_deadline(&self) -> Millis {
        self.raft.next_deadline()
    }

    /// Whether a step is due on a thread that may wait for the disk.
    pub fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// The core's status.
    pub fn status(&self) -> Status {
        self.raft.status()
    }
}

impl<R: HoldsRaft> Driver<R> {
    /// Takes over a core.
    pub fn new(raft: R) -> Self {
        Self {
            raft,
            tap: None,
            is_dead: false,
            inputs: Vec::new(),
            first_inputs: Vec::new(),
            held: BTreeMap::new(),
            durable: Sequence(0),
            postponed: Vec::new(),
        }
    }

    /// Reports every later step to `tap`.
    pub fn watch(&mut self, tap: Box<dyn Tap>) {
        self.tap = Some(tap);
    }

    /// Performs the core's initial effects, which announce the recovered membership.
    pub fn begin<P: Ports>(&mut self, now: Millis, ports: &mut P) {
        self.decide_and_perform(now, Vec::new(), ports);
    }

    /// Queues an input for [`Self::step`].
    pub fn push(&mut self, input: Input) {
        self.inputs.push(input);
    }

    /// Queues a proposal ahead of all other inputs, so that the core handles it in its current role
    /// and term.
    pub(crate) fn push_first(&mut self, proposal: Input) {
        assert!(matches!(proposal, Input::Propose { .. }));
        self.first_inputs.push(proposal);
    }

    /// Steps the core with everything queued, and carries out what it decides:
    /// one write and one message per peer for all of it.
    pub fn step<P: Ports>(&mut self, now: Millis, ports: &mut P) {
        for effect in std::mem::take(&mut self.postponed) {
            self.perform(effect, ports);
        }
        let mut inputs = std::mem::take(&mut self.first_inputs);
        inputs.append(&mut self.inputs);
        if inputs.is_empty() {
            return;
        }
        for input in &inputs {
            if let Input::Durable(mark) = input {
                self.durable = self.durable.max(mark.sequence);
            }
        }
        self.release(ports);
        self.decide_and_perform(now, inputs, ports);
    }

    fn decide_and_perform<P: Ports>(&mut self, now: Millis, inputs: Vec<Input>, ports: &mut P) {
        if self.is_dead {
            return;
        }
        let raft = self.raft.raft_mut();
        let effects = match &mut self.tap {
            None => raft.step_all(now, inputs),
            Some(tap) => {
                let effects = raft.step_all(now, inputs.clone());
                tap.stepped(now, &inputs, &effects, &raft.status());
                effects
            }
        };
        ports.set_leader_position(raft.leader_position());
        for effect in effects {
            if self.tap.as_mut().is_some_and(|tap| !tap.lives()) {
                self.is_dead = true;
                return;
            }
            self.perform(effect, ports);
        }
    }

    /// The core, for invariant checks.
    pub fn raft(&self) -> &R {
        &self.raft
    }

    fn release<P: Ports>(&mut self, ports: &mut P) {
        if self.is_dead {
            return;
        }
        while let Some(first) = self.held.first_entry() {
            if *first.key() > self.durable {
                break;
            }
            for (to, message) in first.remove() {
                ports.send(to, message);
            }
        }
    }

    fn perform<P: Ports>(&mut self, effect: Effect, ports: &mut P) {
        match effect {
            Effect::Persist { mark, write } => ports.submit(mark, write),
            Effect::Send { to, message, after } => match after {
                Some(mark) if mark.sequence > self.durable => {
                    let held = self.held.entry(mark.sequence).or_default();
                    held.push((to, message));
                }
                _ => ports.send(to, message),
            },
            Effect::SendFromLog { .. } if !ports.may_wait() => self.postponed.push(effect),
            Effect::SendFromLog {
                to,
                mut message,
                first,
                last,
                bytes_max,
            } => {
                let read = match ports.read(first, last, bytes_max) {
                    Ok(read) => read,
                    Err(Unread::Gone) => return,
                    Err(Unread::Damaged(through)) => {
                        // The next step comes soon: a leader takes one for every heartbeat.
                        return self.push(Input::Unreadable(through.min(last)));
                    }
                };
                if let Message::AppendEntries { entries, .. } = &mut message {
                    *entries = read;
                    ports.send(to, message);
                }
            }
            Effect::Apply { entries } => ports.apply(entries),
            Effect::RestoreSnapshot(meta) => ports.restore_snapshot(meta),
            Effect::ProposalAccepted { id, index, term } => ports.accepted(id, index, term),
            Effect::AlreadyDone { id } => ports.already_done(id),
            Effect::Rejected { id, reason } => ports.rejected(id, reason),
            Effect::ReadReady { id, index } => ports.read_ready(id, index),
            Effect::TransferStarted { id, target } => ports.transfer_started(id, target),
            Effect::StreamSnapshot { to, least } => ports.stream_snapshot(to, least),
            Effect::Purge { through } => ports.purge(through),
            Effect::MembershipActive { index, membership } => ports.set_members(index, membership),
            Effect::DigestMismatch(mismatch) => ports.mismatched(mismatch),
            Effect::Diverged(divergence) => ports.diverged(divergence),
        }
    }
}

#[cfg(test)]
mod tests;
