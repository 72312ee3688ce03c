//! Holdfast: a highly available secrets store. Modules in reading order.

pub use holdfast_formats::hcl;

pub use holdfast_consensus::{codec, raft, types};

pub use holdfast_disk as disk;

pub use holdfast_storage::{snapshot, store, sync, wal};

pub use holdfast_cluster::{membership, node, peer, physical, shared};

use holdfast_cloud::kms;
pub use holdfast_cloud::{depot, discovery};

pub use holdfast_server::{barrier, seal, vault};

mod ui;

pub mod http;

pub mod config;

pub mod cli;

#[cfg(feature = "sim")]
pub use holdfast_sim as sim;
