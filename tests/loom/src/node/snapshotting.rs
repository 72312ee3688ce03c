//! What the models need of `node::snapshotting`.

#[path = "../../../../src/cluster/node/snapshotting/snapshots.rs"]
pub mod snapshots;

#[path = "../../../../src/cluster/node/snapshotting/snapshotter.rs"]
pub mod snapshotter;
