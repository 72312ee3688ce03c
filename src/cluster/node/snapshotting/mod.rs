//! Writing, streaming and replacing snapshot files.

pub(super) mod replacing;
pub(super) mod snapshots;
pub(super) mod snapshotter;
pub(super) mod stream;
