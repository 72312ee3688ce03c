//! A Raft node for any state machine: its threads, transport, snapshots and repair.
//!
//! Implement [`StateMachine`], and open a [`Node`]. This crate's `README.md` is the guide.

use holdfast_consensus::{codec, raft, types};
use holdfast_disk as disk;
use holdfast_storage::{snapshot, sync, wal};

// The hidden modules are shared only among Holdfast's crates, and may change in any release.
mod api;
#[doc(hidden)]
pub mod board;
mod clock;
#[doc(hidden)]
pub mod context;
#[doc(hidden)]
pub mod directory;
#[doc(hidden)]
pub mod driver;
mod error;
#[doc(hidden)]
pub mod events;
#[doc(hidden)]
pub mod extension;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod lifecycle;
#[doc(hidden)]
pub mod lock;
#[doc(hidden)]
pub mod machine;
#[doc(hidden)]
pub mod membership;
#[doc(hidden)]
pub mod monitor;
#[doc(hidden)]
pub mod peers;
#[doc(hidden)]
pub mod plain;
#[doc(hidden)]
pub mod recovery;
#[doc(hidden)]
pub mod repair;
#[doc(hidden)]
pub mod requests;
#[doc(hidden)]
pub mod session;
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod snapshots;
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod stepped;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod threads;
#[doc(hidden)]
pub mod transport;
mod upkeep;

pub use api::members::{JoinGrant, JoinRequest, Member, Suffrage};
pub use api::node::{COMMAND_BYTES_MAX, Node};
pub use api::options::{Options, TlsFiles};
pub use error::Error;
pub use machine::{Command, StateMachine};
pub use snapshots::content::{SnapshotReader, SnapshotWriter};
