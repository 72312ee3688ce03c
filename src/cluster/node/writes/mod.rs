//! Transactions and restores, from the checks on the leader to their outcome.

mod cleanup;
pub(super) mod error;
pub(super) mod limits;
pub(super) mod restore;
pub(super) mod writer;
