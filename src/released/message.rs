//! The released peer messages. The order of variants and fields determines their encoding.

use bincode::{Decode, Encode};

use crate::types::{
    Checkpoint, Entry, LogIndex, Millis, RepairAnswer, RepairAsk, SnapshotMeta, Term,
};

frozen! { holdfast_consensus::raft::message::Message;
    /// A Raft message. The connection identifies its sender.
    #[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
    #[cfg_attr(feature = "sim", derive(serde::Serialize))]
    pub enum Message {
        VoteRequest { term: Term, pre: bool, last_index: LogIndex, last_term: Term,
            transfer: bool },
        VoteResponse { term: Term, pre: bool, granted: bool },
        AppendEntries { term: Term, prev_index: LogIndex, prev_term: Term, entries: Vec<Entry>,
            commit_index: LogIndex, read_context: u64 },
        AppendResponse { term: Term, result: AppendResult, read_context: u64 },
        Heartbeat { term: Term, commit_index: LogIndex, read_context: u64,
            agreed: Option<Checkpoint> },
        HeartbeatResponse { term: Term, read_context: u64, patience: Millis,
            checkpoints: Vec<Checkpoint> },
        InstallSnapshot { term: Term, meta: SnapshotMeta },
        InstallSnapshotResponse { term: Term, match_index: LogIndex },
        TimeoutNow { term: Term },
        ReadIndexRequest { term: Term, context: u64 },
        ReadIndexResponse { term: Term, context: u64, index: Option<LogIndex> },
    }
}

frozen! { holdfast_consensus::raft::message::AppendResult;
    /// The result of an append.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
    #[cfg_attr(feature = "sim", derive(serde::Serialize))]
    pub enum AppendResult {
        Matched { match_index: LogIndex },
        Rejected { prev_index: LogIndex, hint_index: LogIndex, hint_term: Term },
    }
}

frozen! { holdfast_consensus::types::RepairMessage;
    /// A message of the log repair protocol.
    #[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
    pub enum RepairMessage { Ask(RepairAsk), Answer(RepairAnswer), AskSnapshot, }
}

delegate! {
    impl Message {
        /// The sender's term. A pre-vote and its grant have the proposed term.
        #[must_use] pub fn term(&self) -> Term =>
            holdfast_consensus::raft::message::Message::from(self.clone()).term();
    }
    impl RepairMessage {
        /// The approximate size in bytes, for the limit of a queue.
        #[must_use] pub fn size(&self) -> usize =>
            holdfast_consensus::types::RepairMessage::from(self.clone()).size();
    }
}
