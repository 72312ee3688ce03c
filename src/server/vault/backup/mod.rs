//! Saving and restoring snapshots, scheduled snapshots, and the loaded snapshot.

pub(super) mod archived;
pub(super) mod auto_snapshots;
pub(super) mod founding;
mod kept_keys;
pub(super) mod loaded_snapshot;
pub(super) mod restore_status;
pub(super) mod scratch;
pub(super) mod snapshots;
pub(super) mod unsupported;
