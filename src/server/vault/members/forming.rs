//! Keeps a self-initialized cluster closed until its expected members have joined (D-064).
//!
//! Until then the founder may have the only copy. If it lost its volume, the nodes would initialize
//! another cluster, so no client may have used the first.

use std::sync::atomic::Ordering::Relaxed;

use super::Members;
use crate::physical::{PhysicalError, Problem};
use crate::vault::Result;
use crate::vault::storage::Committed;

/// Present while the cluster is closed.
pub(crate) const FORMING: &str = "core/raft/local/forming";

const SILENCE_MS_MAX: u64 = 1000;

const CLOSED: &str = "the new cluster serves no client until bootstrap_expect nodes have joined: \
     start the missing nodes, or lower that setting and restart";

impl Members {
    /// Goes by this node's own storage, which may lag.
    pub(crate) fn is_forming(&self) -> bool {
        if self.has_formed.load(Relaxed) || self.storage.is_sealed() {
            return false;
        }
        // The entry arrives with the keyring, so an unsealed node without it will never get it.
        let is_forming = self.storage.has_mark(FORMING);
        self.has_formed.store(!is_forming, Relaxed);
        is_forming
    }

    pub(crate) fn forming_problem(&self) -> Option<Problem> {
        self.is_forming().then(|| Problem::outage(CLOSED))
    }

    /// Lets only the join protocol through.
    pub(crate) async fn refuse_while_forming(&self, path: &str) -> Result<()> {
        if path.starts_with("sys/storage/raft/bootstrap/") {
            return Ok(());
        }
        let (session, reason) = (self.storage.session().await?, CLOSED.to_owned());
        match session.stored(FORMING).await? {
            Some(_) => Err(PhysicalError::Unavailable { reason }.into()),
            None => Ok(()),
        }
    }

    /// Once all joiners respond, promotes them without autopilot's delay, and opens the cluster.
    pub(super) async fn finish_forming(&self) -> Result<()> {
        if !self.is_forming() {
            return Ok(());
        }
        let (mut servers, peers) = (self.backend.servers().1, self.backend.status().peers);
        let is_live = |(index, silence): &(u64, Option<u64>)| {
            0 < *index && silence.is_some_and(|it| it < SILENCE_MS_MAX)
        };
        servers.retain(|it| it.voter || peers.get(&it.node_id).is_some_and(is_live));
        let mut count = servers.len();
        for server in servers.into_iter().filter(|it| !it.voter && !it.non_voter) {
            if self.options.bootstrap_expect <= count {
                let promoted = self
                    .storage
                    .membership()?
                    .change_vote(server.node_id, true, false)
                    .await;
                count -= usize::from(promoted.is_err());
            }
        }
        if count < self.options.bootstrap_expect {
            return Ok(());
        }
        let session = self.storage.session().await?;
        let mut batch = session.batch();
        batch.delete(FORMING);
        if self.storage.commit(batch).await? == Committed::Applied {
            tracing::info!(members = count, "the new cluster serves clients");
        }
        Ok(())
    }
}
