//! Text formats shared with Vault: HCL, and Go's durations and timestamps.

pub mod hcl;

pub mod duration;

#[cfg(feature = "timestamp")]
pub mod timestamp;

pub mod error;

pub mod text;
