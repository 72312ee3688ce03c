//! Repairs a corrupt log from peers.

pub mod protocol;
