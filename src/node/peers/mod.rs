//! The node's side of the peer protocol.

pub mod connected;
mod contacts;
pub mod handler;
pub mod network;
mod roster;

pub use contacts::{Handshakes, Peers};
