//! Work on a data directory while no node runs on it.

pub(super) mod anew;
pub(super) mod directory;
pub(super) mod fork;
pub(super) mod founding;
