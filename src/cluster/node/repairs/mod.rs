//! Repairing a corrupt log or table from peers.

pub(super) mod healer;
pub(super) mod mending;
pub(super) mod message;
pub(super) mod repair_thread;
mod search;

pub(super) use holdfast_node::repair::protocol as repair;
