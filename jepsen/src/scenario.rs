//! Scripted experiments that assert particular messages or measure memory.

pub mod archive;
pub mod identities;
pub mod joins;
