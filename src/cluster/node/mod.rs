//! Drives the core: threads around it, files below it, callers above it.
//!
//! ```text
//! callers ──► queue ──► raft thread ──► WAL thread ──► disk
//! peers   ──►   ▲         │   │ ▲──────────┘ durable
//!               │         │   └────────► transport
//!               │         ▼
//!               └─ apply thread ──► board (pictures for readers)
//!                         └──► snapshotter ──► snapshot files
//! ```
//!
//! What it must never do: let anything but the WAL thread write the log, or
//! anything but the raft thread decide; block the raft thread on a disk or a
//! peer; answer a caller whose fate is unknown with "failed".
//!
//! `driver` is pure and shared with the simulator; everything else here is
//! threads and files.

pub use holdfast_node::driver;

mod options;

mod error;

mod data;

mod status;

mod runtime;

mod snapshotting;

mod peering;

mod repairs;

mod startup;

mod api;

#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod manual;

#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod fuzzing;

pub use crate::peer::ForwardHandler;
pub use api::handle::{RaftNode, holds_only_elections, set_leader_priority};
pub use data::directory::{DataDirectory, DirectoryError, former_name, holds_log, log_owner};
pub use data::identity::{IdentityError, node_number};
pub use data::upkeep::{FINDINGS_MAX, Finding, ScrubStatus};
pub use error::NodeError;
pub use options::{NodeOptions, ScrubOptions, SnapshotThresholds, Timings};
pub use repairs::repair::RepairProgress;
pub use runtime::failure::{
    EXIT_IDENTITY_REFUSED, EXIT_STORAGE_FAILED, FailureHook, exit_on_failure, exit_on_refusal,
};
pub use startup::replaying::{apply_all, restore_all};
pub use startup::survivors::{Survivor, SurvivorsError};
pub use status::opening::{OpeningBoard, OpeningPhase, OpeningProgress};
