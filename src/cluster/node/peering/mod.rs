//! The node's side of the peer protocol.

pub(super) mod belonging;
pub(super) mod contacts;
pub(super) mod network;
pub(super) mod peers;
pub(super) mod refusals;
pub(super) mod runtime;
