//! The handle through which the layers above use a node.

mod backend;
pub(super) mod handle;
mod instance;
mod problems;
mod reports;
mod sickness;
