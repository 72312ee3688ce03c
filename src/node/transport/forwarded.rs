//! The messages that carry a follower's proposals to the leader, and their indexes back.

use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::types::{LogIndex, Term};

/// Each item has a number that the follower has chosen.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub enum ForwardMessage {
    Commands(Vec<(u64, Arc<[u8]>)>),
    Results(Vec<(u64, Placement)>),
}

/// Where the leader has appended a command.
pub type Placement = Result<(LogIndex, Term), Refusal>;

/// Why the leader has not appended a command.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub enum Refusal {
    NotLeader,
    Busy,
    Unavailable(String),
}

impl ForwardMessage {
    pub fn size(&self) -> usize {
        match self {
            Self::Commands(all) => all.iter().map(|(_, it)| 16 + it.len()).sum(),
            Self::Results(all) => 32 * all.len(),
        }
    }
}
