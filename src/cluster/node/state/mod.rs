//! The store as a state machine, with its tables and its readers.

pub(super) mod machine;
pub(super) mod reader;
pub(super) mod replaying;
pub(super) mod tables;
