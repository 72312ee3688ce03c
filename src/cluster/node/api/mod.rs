//! The handle through which the layers above use a node.

pub(super) mod backend;
pub(super) mod batching;
mod cleanup;
pub(super) mod handle;
pub(super) mod members;
pub(super) mod restore;
