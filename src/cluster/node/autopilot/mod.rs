//! Runs the rules of `membership` in the node's Raft loop.

pub(super) mod policy;
mod replacements;
pub(super) mod state;
