//! What the models need of `node::peering`.

#[path = "../../../../src/cluster/node/peering/belonging.rs"]
pub mod belonging;

#[path = "../../../../src/cluster/node/peering/peers.rs"]
pub mod peers;
