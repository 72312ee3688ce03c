//! The other members, as the raft thread sees them.

use std::sync::Arc;

use crate::membership::Label;
use crate::node::repairs::message::StorageMessage;
use crate::raft::message::Message;
use crate::types::{Incarnation, LogIndex, Membership, NodeId, RepairMessage};

/// Sends to peers; never blocks.
pub(crate) trait Peers: Send + Sync {
    /// Sends, or drops.
    fn send(&self, to: NodeId, message: Message);
    /// The same, of lost entries.
    fn send_repair(&self, to: NodeId, message: RepairMessage);
    /// The same, about tables. A member of an older release is not sent any.
    fn send_storage(&self, _to: NodeId, _message: StorageMessage) {}
    /// Streams the newest snapshot, if it covers at least this; reports the
    /// end as an event.
    fn stream_snapshot(&self, to: NodeId, least: LogIndex);
    /// Removes what was received of a snapshot whose stream was cut.
    fn discard_partial_snapshot(&self) {}
    /// Another membership is active.
    fn set_members(&self, index: LogIndex, membership: &Membership);
    /// Another membership is known to be committed.
    fn set_committed(&self, index: LogIndex, membership: &Arc<Membership>);
    /// What a node said of its API, if it has said hello.
    fn api_address(&self, id: NodeId) -> Option<String>;
    /// Where a node said it listens, if it has said hello in this life of its
    /// directory.
    fn cluster_address(&self, id: NodeId, life: Incarnation) -> Option<String>;
    /// Whether the disk of a node, also of this one, has room for more, as far
    /// as is known.
    fn has_room(&self, id: NodeId) -> bool;
    /// What it said of itself then.
    fn label(&self, id: NodeId, life: Incarnation) -> Option<Label>;
    /// The `leader_priority` in its handshake.
    fn leader_priority(&self, _id: NodeId, _life: Incarnation) -> Option<u32> {
        None
    }
}
