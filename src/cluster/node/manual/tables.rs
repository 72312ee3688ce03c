//! The simulator's turns at the work on tables.

use super::ManualNode;
use super::recorder::Letters;
use crate::node::repairs::healer::Need;
use crate::snapshot::TableCare;
use crate::types::{Millis, NodeId};

/// Switches the node to tables, as a completed upgrade would. Its next snapshot uses them.
pub fn enable_tables(node: &ManualNode) {
    // After a failure the node keeps writing full snapshots.
    let _ = node.snapshots.directory().enable_tables();
}

/// The snapshotter merges about `bytes`, and unused tables are removed. Returns whether there may
/// be more to do.
pub fn merge_tables(node: &ManualNode, bytes: u64) -> bool {
    let is_merging = node.parts.snapshotter.merge(bytes).is_none();
    // What a failure leaves is removed after the next start.
    let _ = node.snapshots.directory().remove_unused_tables();
    is_merging
}

/// The healer does what it can now. Returns whether the node has replaced its state, and must
/// restart.
pub fn heal(node: &mut ManualNode, now: Millis) -> bool {
    loop {
        match node.healer.0.step(now) {
            Need::Step => {}
            Need::Pause => return false,
            Need::Reload(base) => {
                return node.snapshots.fall_back(&mut node.parts.apply.store, base) != Ok(false);
            }
        }
    }
}

/// What the healer has sent since the last call.
pub fn take_storage_letters(node: &ManualNode) -> Letters {
    std::mem::take(&mut *node.happenings.letters())
}

/// A peer's healer speaks.
pub fn deliver_storage(node: &ManualNode, from: NodeId, payload: &[u8]) {
    node.handler.storage(from, payload);
}

/// How many tables had a page that did not verify, and are not rewritten yet.
pub fn flawed_tables(node: &ManualNode) -> usize {
    node.snapshots.directory().flawed_tables().len()
}
