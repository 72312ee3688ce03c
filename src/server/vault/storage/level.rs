//! Keeps a feature off until every member supports it.

use super::Storage;
pub(crate) use crate::membership::label::level_of;
use crate::vault::{Result, VaultError};

impl Storage {
    /// As [`Self::require_level`], for the features of level 1.
    pub(crate) fn require_upgraded_cluster(&self, feature: &str) -> Result<()> {
        self.require_level(1, feature)
    }

    /// Rejects a write that turns on `feature` while a member would not enforce it.
    /// Only the active node knows the members' versions.
    pub(crate) fn require_level(&self, level: u32, feature: &str) -> Result<()> {
        let Some(membership) = self.backend.membership() else {
            return Ok(());
        };
        let (labels, own) = (membership.labels(), self.backend.node_id());
        let mut servers = self.backend.servers().1;
        servers.retain(|server| match labels.get(&server.node_id) {
            _ if server.node_id == own => false,
            Some(label) => level_of(label) < level,
            // A joiner that has not connected yet serves nothing.
            None => server.voter || server.non_voter,
        });
        if servers.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = servers.into_iter().map(|server| server.node_id).collect();
        Err(VaultError::BadRequest(format!(
            "{feature} is unavailable until every cluster member supports it: upgrade and \
             unseal, or remove, {}",
            names.join(", ")
        )))
    }
}
