#![doc = include_str!("README.md")]

pub mod types;

pub mod codec;

pub mod raft;

#[cfg(feature = "sim")]
pub mod sim;
