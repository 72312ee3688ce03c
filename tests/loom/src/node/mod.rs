//! The files of `src/cluster/node` that share memory between threads, and the models.

#[path = "../../../../src/cluster/node/driver.rs"]
pub mod driver;

#[path = "../../../../src/cluster/node/options.rs"]
mod options;

mod data;
mod peering;
mod repairs;
mod runtime;
mod snapshotting;
mod startup;
mod status;

pub mod models;
