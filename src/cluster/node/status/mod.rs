//! What a node reports about itself.

pub(super) mod opening;
pub(super) mod standing;
pub(super) mod tally;
pub(super) mod transitions;
