//! A running Raft node: its threads, transport and data directory.

use holdfast_consensus::{codec, raft, types};
use holdfast_disk as disk;
use holdfast_storage::wal;

#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod directory;
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod lock;
#[doc(hidden)]
pub mod membership;
#[doc(hidden)]
pub mod monitor;
#[doc(hidden)]
pub mod repair;
#[doc(hidden)]
pub mod threads;
#[doc(hidden)]
pub mod transport;
