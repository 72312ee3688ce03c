//! What the members say of themselves, kept in storage: a leader that has not
//! met one that is gone knows it from there.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Members;
use crate::membership::{Label, Labels};
use crate::vault::storage::level::level_of;
use crate::vault::storage::{Session, Unsealed};
use crate::vault::{Result, lock};

/// JSON by `node_id`; there only where zones or versions make a difference.
const LABELS: &str = "core/raft/autopilot/members";
/// Longer than a write takes while there is a quorum.
const KEPT_WITHIN: Duration = Duration::from_secs(1);

impl Members {
    /// Uses what storage holds by now; the active node adds what it has heard.
    pub(crate) async fn follow_labels(&self, unsealed: &Arc<Unsealed>) {
        let session = Session::new(self.backend.local(), Arc::clone(unsealed));
        let keeping = self.exchange_labels(&session);
        match tokio::time::timeout(KEPT_WITHIN, keeping).await {
            // Late is not lost: it is looked at again.
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(error)) => tracing::debug!(%error, "failed to store member labels"),
        }
    }

    async fn exchange_labels(&self, session: &Session) -> Result<()> {
        let stored = session.stored(LABELS).await?;
        let recorded: Labels = match &stored {
            Some(stored) => {
                serde_json::from_slice(&session.decrypt(LABELS, stored)?).unwrap_or_default()
            }
            None => Labels::default(),
        };
        let known = std::mem::replace(&mut *lock(&self.labels), stored.clone());
        if known != stored {
            self.backend.set_labels(recorded.clone());
        }
        if !self.storage.is_active() {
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
        // After a conflict the next step tries again.
        self.storage.commit(batch).await?;
        Ok(())
    }
}
