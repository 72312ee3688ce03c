//! The simulator's turns at the work on tables.

use super::ManualNode;
use crate::snapshot::TableCare;
use crate::store::Store;

/// Switches the node to tables, as a completed upgrade would. Its next snapshot uses them.
pub fn enable_tables(node: &ManualNode) {
    // After a failure the node keeps writing full snapshots.
    let _ = node.snapshots.directory().enable_tables();
}

/// The snapshotter merges about `bytes`, and unused tables are removed. Returns whether there may
/// be more to do.
pub fn merge_tables(node: &ManualNode, bytes: u64) -> bool {
    let is_merging = node.parts.snapshotter.merge(bytes);
    // What a failure leaves is removed after the next start.
    let _ = node.snapshots.directory().remove_unused_tables();
    is_merging
}

/// Quarantines the snapshots that need a damaged table, as a node does before it restarts Raft.
pub fn discard_state(node: &ManualNode) {
    // After a failure, the next start finds the damage again.
    let _ = node.snapshots.discard(&mut Store::new());
}

/// How many tables had a page that did not verify, and are not rewritten yet.
pub fn flawed_tables(node: &ManualNode) -> usize {
    node.snapshots.directory().flawed_tables().len()
}
