//! The released Raft core, with its settings, inputs and effects.

use std::sync::Arc;

use holdfast_consensus::raft as internal;

use super::message::Message;
use super::released_only;
use crate::raft::{
    Divergence, Mismatch, ReadMode, RecoverError, Recovered, Rejection, RequestId, Role, Status,
};
use crate::types::{
    Checkpoint, Entry, EntryPayload, Incarnation, LogIndex, LogWrite, Mark, Membership,
    MembershipChange, Millis, NodeId, SnapshotMeta, Term,
};

/// The settings of a core. [`holdfast_consensus::raft::Config`] describes the fields.
#[derive(Clone, Debug)]
pub struct Config {
    pub id: NodeId,
    pub incarnation: Incarnation,
    pub election_timeout_min: Millis,
    pub election_timeout_max: Millis,
    pub heartbeat_interval: Millis,
    pub inflight_messages_max: usize,
    pub inflight_bytes_max: usize,
    pub message_bytes_max: usize,
    pub uncommitted_bytes_max: usize,
    pub cache_bytes_max: usize,
    pub trailing_entries: u64,
    pub read_mode: ReadMode,
    pub disk_stall_timeout: Millis,
    pub seed: u64,
}

mirror! {
    struct Config <=> internal::Config {
        id, incarnation, election_timeout_min, election_timeout_max, heartbeat_interval,
        inflight_messages_max, inflight_bytes_max, message_bytes_max, uncommitted_bytes_max,
        cache_bytes_max, trailing_entries, read_mode, disk_stall_timeout, seed,
        ..internal::Config::default()
    }
}

frozen! { holdfast_consensus::raft::Input;
    /// An event for the core.
    #[derive(Clone, Debug)]
    pub enum Input {
        Tick,
        Message { from: NodeId, incarnation: Incarnation, message: Message },
        Propose { id: RequestId, payload: EntryPayload },
        ChangeMembership { id: RequestId, changes: Vec<MembershipChange> },
        ReadIndex { id: RequestId },
        TransferLeadership { id: RequestId, target: Option<NodeId> },
        Durable(Mark),
        Applied(LogIndex),
        SnapshotTaken(SnapshotMeta),
        Compact(LogIndex),
        SnapshotStreamed { to: NodeId, delivered: Option<SnapshotMeta> },
        Unreachable(NodeId),
        Unreadable(LogIndex),
        Checkpoint(Checkpoint),
        CommittedMembership { index: LogIndex, membership: Arc<Membership> },
    }
}

frozen! { holdfast_consensus::raft::Effect;
    /// What the caller must do for the core.
    #[derive(Clone, Debug)]
    pub enum Effect {
        Persist { mark: Mark, write: LogWrite },
        Send { to: NodeId, message: Message, after: Option<Mark> },
        SendFromLog { to: NodeId, message: Message, first: LogIndex, last: LogIndex,
            bytes_max: usize },
        Apply { entries: Vec<Entry> },
        RestoreSnapshot(SnapshotMeta),
        ProposalAccepted { id: RequestId, index: LogIndex, term: Term },
        AlreadyDone { id: RequestId },
        Rejected { id: RequestId, reason: Rejection },
        ReadReady { id: RequestId, index: LogIndex },
        TransferStarted { id: RequestId, target: NodeId },
        StreamSnapshot { to: NodeId, least: LogIndex },
        Purge { through: LogIndex },
        MembershipActive { index: LogIndex, membership: Arc<Membership> },
        DigestMismatch(Mismatch),
        Diverged(Divergence),
    }
}

/// One node's Raft core, which does no I/O. The [guide](holdfast_consensus) shows how to drive it.
#[derive(Clone)]
#[cfg_attr(feature = "sim", derive(serde::Serialize), serde(transparent))]
pub struct Raft {
    inner: internal::Raft,
}

debug_as_inner!(Raft);

delegate! {
    impl Raft {
        /// Continues from what the disk held. Fails if that or the settings are inconsistent.
        pub fn new(config: Config, recovered: Recovered, now: Millis) -> Result<Self, RecoverError>
            => internal::Raft::new(config.into(), recovered, now).map(|inner| Self { inner });
        /// Handles one input, and returns the effects to execute in order. Panics on a completion
        /// that the core never requested.
        pub fn step(&mut self, now: Millis, input: Input) -> Vec<Effect> =>
            self.step_all(now, [input]);
        /// As [`Self::step`], with one write and one message per peer for all inputs.
        pub fn step_all(&mut self, now: Millis, inputs: impl IntoIterator<Item = Input>)
            -> Vec<Effect> =>
            released_only(self.inner.step_all(now, inputs.into_iter().map(Into::into)));
        /// Replaces a lost quorum. First read [`holdfast_consensus::raft::Raft::force_membership`].
        pub fn force_membership(&mut self, membership: &Arc<Membership>, since: Term)
            -> Result<(), RecoverError>;
        /// When the next [`Input::Tick`] is due.
        #[must_use] pub fn next_deadline(&self) -> Millis;
        #[must_use] pub fn status(&self) -> Status;
        #[must_use] pub fn role(&self) -> Role;
        #[must_use] pub fn id(&self) -> NodeId;
        #[doc(hidden)] #[must_use] pub fn leader_position(&self) -> Option<(Term, LogIndex)>;
        #[doc(hidden)] #[must_use] pub fn appends_in(&self, term: Term) -> bool;
        #[doc(hidden)] pub fn conflicts_with_commit(&self, message: &Message) -> bool =>
            self.inner.conflicts_with_commit(&message.clone().into());
    }
    impl holdfast_node::driver::HoldsRaft for Raft {
        fn raft_mut(&mut self) -> &mut internal::Raft => &mut self.inner;
    }
}
