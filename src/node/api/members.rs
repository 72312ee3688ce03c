//! Members, and the two messages of a join. The application carries those with any serde format.

use serde::{Deserialize, Serialize};

/// Whether a member counts for elections and commits. A non-voter still serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Suffrage {
    /// It votes.
    Voter,
    /// It only replicates the log.
    NonVoter,
}

/// A member of the cluster, as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// Its unique name.
    pub name: String,
    /// Where its peers connect to it.
    pub address: String,
    /// Where clients reach it; `None` until it has connected to this node.
    pub api_address: Option<String>,
    /// A joiner is a non-voter until it has caught up.
    pub suffrage: Suffrage,
    /// Whether it leads.
    pub is_leader: bool,
}

/// Goes from a new node to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinRequest {
    pub(super) name: String,
    pub(super) address: String,
    /// Bytes, because some JSON tools round a large number.
    pub(super) incarnation: [u8; 8],
    pub(super) suffrage: Suffrage,
}

/// Goes from the leader back to the new node. It holds no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinGrant {
    pub(super) cluster: [u8; 16],
    pub(super) incarnation: [u8; 8],
    pub(super) member_since: u64,
    /// Names and addresses.
    pub(super) members: Vec<(String, String)>,
}
