//! The state machine that the node runs around an application's. It adds sessions and commits, and
//! reports faults in the application's own words.

pub mod hosting;
pub mod machine;
pub mod pace;
mod sessions;
