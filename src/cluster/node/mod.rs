//! Holdfast's store on a Raft node. `holdfast_node` has the threads, the transport and the log.
//! This module gives it the store as its state machine and autopilot as its policy, and offers the
//! result as a [`Backend`](crate::physical::Backend).
//!
//! Each module uses only those before it.

mod options;

mod tally;

mod state;

mod autopilot;

mod upkeep;

mod extension;

mod data;

mod writes;

mod api;

#[cfg(feature = "sim")]
pub mod stepped;

#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod fuzzing;

pub use api::handle::{
    RaftNode, close, holds_only_elections, open_configured, set_leader_priority,
};
pub use data::directory::{DataDirectory, DirectoryError, former_name, holds_log, log_owner};
pub use holdfast_node::directory::error::NodeError;
pub use holdfast_node::directory::identity::{IdentityError, node_number};
pub use holdfast_node::directory::survivors::{Survivor, SurvivorsError};
pub use holdfast_node::monitor::corruption::{FINDINGS_MAX, Finding, RepairProgress, ScrubStatus};
pub use holdfast_node::monitor::failure::FailureHook;
pub use holdfast_node::monitor::opening::{OpeningBoard, OpeningPhase, OpeningProgress};
pub use options::{
    EXIT_IDENTITY_REFUSED, EXIT_STORAGE_FAILED, NodeOptions, ScrubOptions, SnapshotThresholds,
    Timings, exit_on_failure, exit_on_refusal,
};
pub use state::replaying::{apply_all, restore_all};

pub use crate::peer::ForwardHandler;
