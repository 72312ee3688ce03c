//! A few bytes that members exchange once a second, with the responses to their pings.

use std::time::Duration;

/// The layer that defines those bytes. Its methods run on the peer runtime, and must not block.
pub trait Gossip: Send + Sync {
    /// What this node says now.
    fn own(&self) -> Vec<u8>;
    /// What a peer said about half a `round_trip` ago. It is empty from an older version.
    fn hear(&self, node_id: &str, gossip: &[u8], round_trip: Duration);
}
