//! The store as a state machine, with its tables and its readers.

pub(super) mod cold;
pub(super) mod machine;
pub(crate) mod notes_file;
pub(super) mod reader;
pub(super) mod replaying;
pub(super) mod tables;
pub(super) mod verifications;
