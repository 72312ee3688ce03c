//! Repairing a corrupt log or table from peers.

pub(super) mod healer;
pub(super) mod mending;
pub(super) mod message;
pub(super) mod repair;
pub(super) mod repair_thread;
mod search;
