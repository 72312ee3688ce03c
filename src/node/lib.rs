#![doc = include_str!("README.md")]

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
#[doc(hidden)]
pub mod envelope;
mod error;
#[doc(hidden)]
pub mod events;
mod exactly_once;
#[doc(hidden)]
pub mod extension;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod host;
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
mod persistent;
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
pub use api::node::Node;
pub use api::options::Options;
pub use api::proposals::COMMAND_BYTES_MAX;
pub use api::status::{Role, Status};
pub use api::tls::TlsFiles;
pub use error::Error;
pub use exactly_once::{RequestId, Sessions};
pub use machine::{Command, StateMachine};
pub use persistent::{Batch, Persistent};
pub use snapshots::content::{SnapshotReader, SnapshotWriter};
