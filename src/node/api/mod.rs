//! The library's public types. They convert to the internal ones here.

pub mod members;
pub mod node;
pub mod options;
pub mod proposals;
pub mod status;
pub mod tls;
