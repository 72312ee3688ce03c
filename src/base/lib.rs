//! The guarded clock and the storage error, shared by the cluster and the engines.

pub mod clock;
mod error;

pub use error::PhysicalError;
