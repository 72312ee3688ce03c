//! What the models need of `node::repairs`.

#[path = "../../../../src/cluster/node/repairs/repair.rs"]
pub mod repair;

#[path = "../../../../src/cluster/node/repairs/message.rs"]
pub mod message;
