//! What the members say of themselves, kept in storage: a leader that has not
//! met one that is gone knows it from there.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::membership::{Label, Labels};
use crate::vault::lifecycle::seal_state::Unsealed;
use crate::vault::storage::{Committed, Session};
use crate::vault::{Vault, VaultError, lock};

/// JSON by `node_id`; there only where zones or versions make a difference.
const LABELS: &str = "core/raft/autopilot/members";
/// Longer than a write takes while there is a quorum.
const KEPT_WITHIN: Duration = Duration::from_secs(1);

/// The feature level that a member announces; the operator's `upgrade_version` does not count.
/// `docs/internals/requests.md` lists the levels.
fn level_of(label: &Label) -> u32 {
    let level = label.program.split_once("+level.");
    level.and_then(|(_, level)| level.parse().ok()).unwrap_or(0)
}

impl Vault {
    /// As [`Self::require_level`], for the features of level 1.
    pub(crate) fn require_upgraded_cluster(&self, feature: &str) -> Result<(), VaultError> {
        self.require_level(1, feature)
    }

    /// Rejects a write that turns on `feature` while a member would not enforce it.
    /// Only the active node knows the members' versions.
    pub(crate) fn require_level(&self, level: u32, feature: &str) -> Result<(), VaultError> {
        let (labels, own) = (self.backend.labels(), self.backend.node_id());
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

    /// Uses what storage holds by now; the active node adds what it has heard.
    pub(in crate::vault) async fn follow_labels(&self, unsealed: &Arc<Unsealed>) {
        let session = Session::new(self.backend.local(), Arc::clone(unsealed));
        let keeping = self.exchange_labels(&session);
        match tokio::time::timeout(KEPT_WITHIN, keeping).await {
            // Late is not lost: it is looked at again.
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(error)) => tracing::debug!(%error, "failed to store member labels"),
        }
    }

    async fn exchange_labels(&self, session: &Session) -> Result<(), VaultError> {
        let stored = session.stored(LABELS).await?;
        let recorded: Labels = match &stored {
            Some(stored) => {
                serde_json::from_slice(&session.decrypt(LABELS, stored)?).unwrap_or_default()
            }
            None => Labels::default(),
        };
        let known = std::mem::replace(&mut lock(&self.active_state).labels, stored.clone());
        if known != stored {
            self.backend.set_labels(recorded.clone());
        }
        if !self.is_active() {
            return Ok(());
        }
        let mut said = self.backend.labels();
        // A member that this leader knows nothing of yet is not forgotten.
        for server in self.backend.servers().1 {
            if let Some(label) = recorded.get(&server.node_id) {
                said.entry(server.node_id).or_insert_with(|| label.clone());
            }
        }
        let versions: BTreeSet<&str> = said.values().map(Label::version_text).collect();
        let is_of_use = 1 < versions.len()
            || said.values().any(Label::is_chosen)
            || (1 < said.len() && said.values().any(|label| 0 < level_of(label)));
        if said.is_empty() || said == recorded || (stored.is_none() && !is_of_use) {
            return Ok(());
        }
        let mut batch = session.batch();
        batch.expect(LABELS, stored.as_deref());
        batch.put(
            LABELS,
            &serde_json::to_vec(&said).expect("texts always encode"),
        );
        match self.commit(batch).await? {
            // Looked at again when this node has caught up.
            Committed::Applied | Committed::Conflict => Ok(()),
        }
    }
}
