#![doc = include_str!("README.md")]

// Nothing here may read a clock, draw randomness that no seed gave, iterate over a hash or touch a
// file other than a persistent machine's, so that a seed always gives the same trace. The hidden items are for Holdfast's own crates.

#[doc(hidden)]
pub use holdfast_consensus::sim::{history, model, notation, spec};
use holdfast_consensus::{codec, raft, types};
use holdfast_disk as disk;
use holdfast_storage::{snapshot, store, wal};

mod agenda;

mod dice;

mod clock;

mod options;

mod plan;

#[doc(hidden)]
pub mod application;
#[doc(hidden)]
pub mod tickets;

mod world;

mod server;

mod processes;
mod repairs;
mod tables;

mod network;

mod streams;

mod clients;
mod requests;

mod troubles;

mod operator;
mod restores;

mod doors;
mod joins;

mod calm;

mod impostors;

mod coverage;

mod story;

mod tale;

#[doc(hidden)]
pub mod linearizability;

mod client_history;
mod run;
mod simulation;

#[doc(hidden)]
pub use agenda::Moment;
pub use client_history::{ClientHistory, HistoryError, Model};
#[doc(hidden)]
pub use clients::{ClientAction, ClientOperation, ClientValue};
#[doc(hidden)]
pub use coverage::{Coverage, Mark, PathMark};
#[doc(hidden)]
pub use dice::Dice;
// Under its own name, this would clash with the node's `Options` in a glob import.
#[doc(hidden)]
pub use options::Options as PlanOptions;
#[doc(hidden)]
pub use options::{ClockWeather, DiskWeather, FaultRates, LinkWeather, Load, NodeSettings};
#[doc(hidden)]
pub use plan::{Act, Finale, Plan, Planned};
#[doc(hidden)]
pub use run::{Outcome, run_with};
pub use simulation::{Simulation, SimulationError};
#[doc(hidden)]
pub use story::Story;
pub use world::Failure;
