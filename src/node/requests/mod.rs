//! What callers ask of a node, with the timeouts and retries of each request.

mod batching;
mod client;
pub mod members;

pub use client::{Client, Running};
