//! The server between the HTTP layer and storage: the seal, the barrier and the vault.

use holdfast_builtin as builtin;
use holdfast_cloud::{depot, discovery, kms};
#[cfg(test)]
use holdfast_cluster::shared;
use holdfast_cluster::{clock, membership, peer, physical};
use holdfast_consensus::{codec, types};
use holdfast_formats::hcl;
use holdfast_logical as logical;
use holdfast_storage::snapshot;

pub mod seal;

pub mod barrier;

pub mod vault;
