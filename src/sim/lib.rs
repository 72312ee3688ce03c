//! Deterministic simulation: whole clusters in one thread, with invented
//! networks, disks and clocks, watched by checkers that remember everything.
//!
//! What it must never do: read a clock, draw randomness that no seed gave,
//! iterate over a hash, touch a file. One seed is one story, byte for byte.
//!
//! Compiled only with the feature `sim`; the binary carries nothing of it.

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

mod run;
mod simulation;

pub use agenda::Moment;
pub use clients::{ClientAction, ClientOperation, ClientValue};
pub use coverage::{Coverage, Mark, PathMark};
pub use dice::Dice;
pub use options::{
    ClockWeather, DiskWeather, FaultRates, LinkWeather, Load, NodeSettings, Options,
};
pub use plan::{Act, Finale, Plan, Planned};
pub use run::{Outcome, run_with};
pub use simulation::{Simulation, SimulationError};
pub use story::Story;
pub use world::Failure;
