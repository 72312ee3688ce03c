//! The messages that carry a follower's proposals to the leader, and their indexes back.

use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::error::Error;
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

// A `From` for the public error would break the type inference of released programs.
impl Refusal {
    pub fn of(error: Error) -> Self {
        match error {
            Error::NotLeader => Self::NotLeader,
            Error::Busy => Self::Busy,
            other => Self::Unavailable(other.to_string()),
        }
    }

    pub fn into_error(self) -> Error {
        match self {
            Self::NotLeader => Error::NotLeader,
            Self::Busy => Error::Busy,
            Self::Unavailable(reason) => Error::Unavailable(reason),
        }
    }
}
