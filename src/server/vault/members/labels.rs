//! Stores the members' labels, so that a new leader also knows those of members that are down.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Members;
use crate::barrier::Barrier;
use crate::membership::{Label, Labels};
use crate::vault::storage::Session;
use crate::vault::storage::level::level_of;
use crate::vault::{Result, lock};

/// JSON by `node_id`. Stored only if zones, versions or feature levels matter.
const LABELS: &str = "core/raft/autopilot/members";
/// Longer than a write takes while there is a quorum.
const KEPT_WITHIN: Duration = Duration::from_secs(1);

/// The entry that carries the labels through a restore, encrypted for the restored state. A restore
/// does not change the members, so the snapshot's labels would be outdated or another cluster's.
pub(crate) async fn after_restore(
    session: &Session,
    restored: &Barrier,
) -> Option<(String, Vec<u8>)> {
    // A corrupt entry must not block the restore that replaces it.
    let json = session.value(LABELS).await.ok()??;
    Some((LABELS.to_owned(), restored.encrypt(LABELS, &json)))
}

impl Members {
    /// Applies the stored labels. The active node also stores those that members have announced.
    pub(crate) async fn follow_labels(&self, session: &Session) {
        let keeping = self.exchange_labels(session);
        match tokio::time::timeout(KEPT_WITHIN, keeping).await {
            // After a timeout the next step tries again.
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(error)) => tracing::debug!(%error, "failed to store member labels"),
        }
    }

    async fn exchange_labels(&self, session: &Session) -> Result<()> {
        let membership = self.storage.membership()?;
        let stored = session.stored(LABELS).await?;
        let recorded: Labels = match &stored {
            Some(stored) => {
                serde_json::from_slice(&session.decrypt(LABELS, stored)?).unwrap_or_default()
            }
            None => Labels::default(),
        };
        let known = std::mem::replace(&mut *lock(&self.labels), stored.clone());
        if known != stored {
            membership.set_labels(recorded.clone());
        }
        if !self.storage.is_active() {
            return Ok(());
        }
        let mut said = membership.labels();
        // Keep the label of a member that this leader has not heard from yet.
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
