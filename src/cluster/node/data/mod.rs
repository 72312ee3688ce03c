//! The data directory: its identity, free space, scrubbing and compaction.

pub(super) mod compaction;
pub(super) mod directory;
pub(super) mod permit;
pub(super) mod purge;
pub(super) mod reclaim;
pub(super) mod space;
pub(super) mod upkeep;

pub(super) use holdfast_node::directory::identity;
pub(super) use holdfast_node::directory::reserve;
pub(super) use holdfast_node::directory::sizing;
pub(super) use holdfast_node::directory::witness_file;
