//! Init, unseal, key rotation, root generation, and the active state.

pub(super) mod absence;
pub(super) mod active;
pub(super) mod consent;
pub(super) mod farewell;
pub(super) mod init;
pub(super) mod key_rotation;
pub(super) mod key_usage;
pub(super) mod migration;
pub(super) mod new_shares;
mod replacement;
pub(super) mod root_generation;
pub(super) mod rotation_paths;
pub(super) mod seal_state;
pub(super) mod successor;
pub(super) mod unseal;
