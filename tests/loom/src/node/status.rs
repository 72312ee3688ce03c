//! What the models need of `node::status`.

#[path = "../../../../src/cluster/node/status/standing.rs"]
pub mod standing;

#[path = "../../../../src/cluster/node/status/tally.rs"]
pub mod tally;

#[path = "../../../../src/cluster/node/status/transitions.rs"]
pub mod transitions;
