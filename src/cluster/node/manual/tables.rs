//! The simulator's turns at the work on tables.

use super::ManualNode;
use crate::snapshot::TableCare;
use crate::types::{Incarnation, Millis, NodeId};
use holdfast_node::lock::Lock;
use holdfast_node::stepped::Trace;
use holdfast_node::transport::{Handler, PeerMessage};

/// Switches the node to tables, as a completed upgrade would. Its next snapshot uses them.
pub fn enable_tables(node: &ManualNode) {
    // After a failure the node keeps writing full snapshots.
    let _ = node.0.session.snapshots.files.enable_tables();
}

/// The snapshotter merges about `bytes`, and unused tables are removed. Returns whether there may
/// be more to do.
pub fn merge_tables(node: &ManualNode, bytes: u64) -> bool {
    node.0.merge(bytes)
}

/// The healer does what it can now. Returns whether the node has replaced its state, and must
/// restart.
pub fn heal(node: &mut ManualNode, now: Millis) -> bool {
    node.0.heal(now)
}

/// What the healer has sent since the last call.
pub fn take_storage_letters(node: &ManualNode) -> Vec<(NodeId, Vec<u8>)> {
    let mut letters = Vec::new();
    node.0.port.recorder.traces.locked().retain_mut(|trace| {
        let Trace::Sent(to, PeerMessage::Application(bytes)) = trace else {
            return true;
        };
        letters.push((*to, std::mem::take(bytes)));
        false
    });
    letters
}

/// A peer's healer speaks.
pub fn deliver_storage(node: &ManualNode, from: NodeId, payload: &[u8]) {
    node.0.port.handler.message(
        from,
        Incarnation(0),
        PeerMessage::Application(payload.to_vec()),
    );
}

/// How many tables had a page that did not verify, and are not rewritten yet.
pub fn flawed_tables(node: &ManualNode) -> usize {
    node.0.session.snapshots.files.flawed_tables().len()
}
