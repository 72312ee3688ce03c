//! The write-ahead log, snapshots and the replicated state machine.

use holdfast_consensus::{codec, types};
use holdfast_disk as disk;

pub mod sync;

pub mod wal;

pub mod snapshot;

pub mod store;
