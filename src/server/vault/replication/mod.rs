//! Disaster recovery (DR) replication between clusters. `docs/internals/replication.md`
//! argues the guarantees.
//!
//! Invariants: a secondary changes replicated entries only to reach a state that its primary
//! committed, and every change of role or primary rewrites the stored keyring, which fails
//! all transactions prepared before it.

mod access;
mod activation;
mod copy;
mod follower;
mod health;
mod history;
mod keys;
mod promotion;
mod retry;
mod roles;
mod routes;
mod scope;
mod source;
mod state;
mod status;
mod wire;

use std::sync::Mutex;

use super::{Vault, VaultError};
use crate::physical::RaftRole;
pub(super) use access::{Admission, admit, require_secondary};
pub(super) use follower::watch;
pub(super) use health::problem;
pub(super) use keys::handed_over_root_key;
pub(super) use routes::{OPERATION_REQUEST, routes};
pub(super) use scope::without_dr_state;
pub(super) use state::Role;

/// A node's part in replication. Everything durable is in [`state`].
#[derive(Default)]
pub(super) struct Replication {
    /// Orders changes of the DR state, and on a secondary all writes, on the active node.
    turn: tokio::sync::Mutex<()>,
    activity: Mutex<status::Activity>,
    /// Its lock is taken after `turn`.
    history: history::History,
}

impl Vault {
    /// Whether this node runs the background work that writes client data.
    pub(super) fn serves_clients(&self) -> bool {
        self.is_active() && !self.dr_role().is_secondary()
    }

    /// May lag behind storage; a session's `dr_role` is exact.
    fn dr_role(&self) -> Role {
        self.unsealed
            .load()
            .as_ref()
            .map_or(Role::Disabled, |held| held.dr_role)
    }

    /// `replication_dr_mode` of `sys/health`.
    #[doc(hidden)]
    pub async fn dr_mode(&self) -> &'static str {
        if self.backend.raft_role() != RaftRole::Storage {
            return Role::Disabled.name();
        }
        // Not through a session: a health check must not wait for the lifecycle lock.
        let stored = match self.unsealed.load_full() {
            Some(held) => Role::read(self.backend.local().as_ref(), &held.barrier)
                .await
                .ok(),
            None => None,
        };
        stored.unwrap_or_else(|| self.dr_role()).name()
    }
}

fn failed(error: impl ToString) -> VaultError {
    VaultError::Internal(error.to_string())
}
