//! What a node reports about itself.

pub(super) mod opening;
mod problems;
pub(super) mod standing;
pub(super) mod tally;

pub(super) use holdfast_node::monitor::transitions;
