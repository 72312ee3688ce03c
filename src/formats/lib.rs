//! Text formats shared with Vault: HCL, and Go's durations and timestamps. Also the clock
//! that those timestamps come from.

pub mod hcl;

pub mod duration;

pub mod timestamp;

pub mod error;

pub mod text;

pub mod clock;
