//! Repairs a corrupt log from peers (D-030). Raft does not run meanwhile.

pub mod diagnosis;
pub mod protocol;
pub mod thread;
