//! What members tell each other about their health. A follower reports to its leader, and the
//! leader to all. The encoding is part of the peer protocol: a new field needs a new message.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use crate::types::{LogIndex, NodeId, Term};

/// A part of a node that can be slow or stuck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Making entries durable.
    Log,
    /// Applying committed entries, or loading a snapshot.
    Apply,
    /// Reading the state machine's files for a client.
    Reads,
    /// Writing snapshots, and merging their files.
    Snapshots,
}

impl Part {
    /// In the order of [`Report::delays`].
    pub const ALL: [Self; 4] = [Self::Log, Self::Apply, Self::Reads, Self::Snapshots];

    pub fn name(self) -> &'static str {
        ["log", "apply", "reads", "snapshots"][self as usize]
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Report {
    pub term: Term,
    pub applied: LogIndex,
    /// The most milliseconds that recent work has taken, for each [`Part`].
    pub delays: [u64; 4],
    /// No part is slow or stuck, it is not behind, and its state is not known to be wrong.
    pub is_fit: bool,
    pub is_stuck: bool,
    /// It was sick while it led, not long ago.
    pub is_on_probation: bool,
    /// The index at which the digests differ without a majority.
    pub disputed: Option<LogIndex>,
}

/// The last report of each member. Only a leader has them, and none from an older release.
#[derive(Clone, Debug, Default)]
pub struct Reports(pub BTreeMap<NodeId, Report>);

impl Reports {
    /// Whether a member has applied `index`, as far as the leader can know.
    pub fn has_applied(&self, id: NodeId, index: LogIndex) -> bool {
        self.0.get(&id).is_none_or(|it| index <= it.applied)
    }

    /// Whether a member would keep leadership if it got it.
    pub fn may_lead(&self, id: NodeId) -> bool {
        (self.0.get(&id)).is_none_or(|it| it.is_fit && !it.is_on_probation)
    }

    /// Whether a member has stopped doing its part, although it responds.
    pub fn is_stuck(&self, id: NodeId) -> bool {
        self.0.get(&id).is_some_and(|it| it.is_stuck)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum HealthMessage {
    Report(Report),
    /// Asks for a snapshot that covers this index, to replace the sender's state.
    NeedState(LogIndex),
}

/// Why a node's state cannot be trusted, from the weakest reason to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// The replicas' digests differ, and no majority agrees. No state is discarded.
    Disputed,
    /// Its contents do not add up to its own digest. It serves only if no other node can lead.
    Inconsistent,
    /// Its digest differs from the majority's. It serves nothing.
    Outvoted,
}

impl Doubt {
    pub const ALL: [Self; 3] = [Self::Disputed, Self::Inconsistent, Self::Outvoted];

    pub fn name(self) -> &'static str {
        ["disputed", "inconsistent", "outvoted"][self as usize]
    }

    /// Whether the node replaces its state with a peer's.
    pub fn needs_replacement(self) -> bool {
        self != Self::Disputed
    }
}

/// A doubt, and the index at which it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub doubt: Doubt,
    pub index: LogIndex,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_keeps_its_bytes() {
        let report = HealthMessage::Report(Report {
            term: Term(1),
            applied: LogIndex(2),
            delays: [3, 4, 5, 6],
            is_fit: true,
            is_stuck: false,
            is_on_probation: true,
            disputed: Some(LogIndex(7)),
        });
        let word = |number: u64| hex::encode(number.to_le_bytes());
        let numbers = String::from_iter((1..=6).map(word));
        let expected = format!("00000000{numbers}01000101{}", word(7));
        assert_eq!(hex::encode(crate::codec::encode(&report)), expected);
    }
}
