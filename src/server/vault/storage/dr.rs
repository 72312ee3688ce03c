//! The cluster's DR role, and the fence that keeps a secondary from writing replicated entries.

use serde::{Deserialize, Serialize};
use tokio::sync::MutexGuard;

use super::unsealed::plaintext;
use super::{Storage, malformed};
use crate::barrier::Barrier;
use crate::physical::feed::DR_STATE_PATH;
use crate::physical::{PhysicalError, Reader};
use crate::types::{Operation, Precondition, Transaction};
use crate::vault::Result;

pub(crate) const DISABLED: &str = "path disabled in replication DR secondary mode";

/// Prefixes of the names directly below `core/` that each cluster keeps for itself.
/// Both sides must agree on them, so a change needs a new protocol version.
const LOCAL: [&str; 12] = [
    "cluster/",
    "dr/",
    "hsm/",
    "keyring",
    "leader/",
    "migration",
    "raft/",
    "recovery-",
    "root-key",
    "seal",
    "shamir-kek",
    "upgrade/",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    #[default]
    Disabled,
    Primary,
    /// A secondary that still holds its own data, because the first copy is incomplete.
    Bootstrapping,
    Secondary,
}

impl Role {
    pub(crate) async fn read(reader: &dyn Reader, barrier: &Barrier) -> Result<Self> {
        #[derive(Deserialize)]
        struct State {
            role: Role,
        }
        // Only Raft storage replicates. Earlier versions migrated the role to other storage.
        if reader.digest().is_some()
            && let Some(json) = plaintext(reader, barrier, DR_STATE_PATH).await?
        {
            let state: State =
                serde_json::from_slice(&json).map_err(|_| malformed(DR_STATE_PATH))?;
            return Ok(state.role);
        }
        Ok(Self::Disabled)
    }

    pub(crate) fn is_secondary(self) -> bool {
        matches!(self, Self::Bootstrapping | Self::Secondary)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::Primary => "primary",
            Self::Bootstrapping => "bootstrapping",
            Self::Secondary => "secondary",
        }
    }
}

impl Storage {
    /// Whether this node runs the background work that writes client data.
    pub(crate) fn serves_clients(&self) -> bool {
        self.is_active() && !self.dr_role().is_secondary()
    }

    /// May lag behind storage; a session's `dr_role` is exact.
    pub(crate) fn dr_role(&self) -> Role {
        self.keys
            .load()
            .as_ref()
            .map_or(Role::Disabled, |held| held.dr_role)
    }

    /// Orders changes of the DR state, and on a secondary all writes, on the active node.
    pub(crate) async fn dr_turn(&self) -> MutexGuard<'_, ()> {
        self.dr_turn.lock().await
    }

    /// Checks every write except replication's own. The caller commits while holding the guard.
    pub(super) async fn fence_for_dr(
        &self,
        transaction: &mut Transaction,
    ) -> Result<Option<MutexGuard<'_, ()>>, PhysicalError> {
        if self.dr_role() == Role::Disabled {
            return Ok(None);
        }
        let held = self.keys().ok_or(PhysicalError::NotRunning)?;
        let (path, stored) = &held.fence;
        if !transaction
            .preconditions
            .iter()
            .any(|known| known.key == *path)
        {
            transaction.preconditions.push(Precondition {
                key: (*path).to_owned(),
                expected: Some(stored.to_vec()),
            });
        }
        if !held.dr_role.is_secondary() {
            return Ok(None);
        }
        if !transaction.operations.iter().map(key_of).all(is_local) {
            return Err(PhysicalError::Unavailable {
                reason: DISABLED.to_owned(),
            });
        }
        Ok(Some(self.dr_turn().await))
    }
}

pub(crate) fn is_local(key: &str) -> bool {
    key.strip_prefix("core/")
        .is_some_and(|name| LOCAL.iter().any(|local| name.starts_with(local)))
}

pub(crate) fn key_of(operation: &Operation) -> &str {
    let (Operation::Put { key, .. } | Operation::Delete { key }) = operation;
    key
}
