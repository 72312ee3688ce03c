//! Repairing a corrupt log from peers.

pub(super) mod mending;
pub(super) mod repair;
pub(super) mod repair_thread;
