//! Text formats shared with Vault: HCL, and Go's durations and timestamps.

pub mod hcl;

pub mod duration;

pub mod timestamp;

pub mod error;

pub mod text;
