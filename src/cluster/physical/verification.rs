//! The result of having every member compute its digest from its entries, at one log index.

use bincode::{Decode, Encode};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Appends the entry at which the members verify their states.
    Begin,
    /// Only asks the members for their results.
    Poll,
    /// Has the members compare their digests in a moment, so that one which differs replaces its state.
    Enforce,
}

/// How far one member is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Finding {
    Running,
    /// The digest of its entries, and whether that is the one it has carried along.
    Digest {
        digest: u128,
        is_consistent: bool,
    },
    /// It has lost entries.
    Unreadable,
}

/// The latest verification.
#[derive(Clone, Debug, Default)]
pub struct Verification {
    /// 0 if this node knows of none.
    pub index: u64,
    /// Each member's `node_id`, with `None` if it has not responded about this index lately.
    pub members: Vec<(String, Option<Finding>)>,
}
