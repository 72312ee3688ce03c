//! Converts a mount's storage to a backend's format.

use std::sync::Arc;

use super::{BoxFuture, Storage, VaultError};

/// Takes the mount's storage and the size of the largest value that it can store.
pub type UpgradeHook = fn(Arc<dyn Storage>, usize) -> BoxFuture<Result<(), VaultError>>;

/// How a backend takes over a new mount, or one whose `version` option was raised.
#[derive(Clone, Copy)]
pub struct Upgrade {
    /// Fails if the present entries cannot be converted. The mount then keeps its version.
    pub check: UpgradeHook,
    /// Converts as much as fits in one transaction. The active node repeats it until it
    /// writes nothing. Progress must be in storage, so that a new leader can continue.
    pub step: UpgradeHook,
}
