//! A running Raft node, its peer transport, and the storage backends.

use holdfast_consensus::{codec, raft, types};
use holdfast_disk as disk;
use holdfast_storage::{snapshot, store, sync, wal};

pub use holdfast_base::clock;

pub mod membership;

pub mod physical;

pub mod peer;

pub mod node;

pub mod shared;
