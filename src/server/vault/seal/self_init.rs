//! Makes the state of a staging vault the first state of this node's cluster, in one step.

use super::Seal;
use super::init::{commit_first, may_init};
use crate::barrier::{KEYRING_PATH, random_bytes};
use crate::physical::timeline::EventKind;
use crate::vault::Result;
use crate::vault::members::forming::FORMING;
use crate::vault::members::lineage::LINEAGE;
use crate::vault::storage::outside::{BRANCH, MARK};
use crate::vault::storage::{Batch, PEER_KEYRING, Storage, keys_below};

/// The prefixes of entries that belong to the staging vault's own cluster.
const NOT_ADOPTED: [&str; 4] = [PEER_KEYRING, LINEAGE, BRANCH, "core/raft/fence"];

impl Seal {
    /// The auto seal then unseals the node. A crash leaves all of the state or none.
    pub(crate) async fn adopt(&self, staging: &Storage) -> Result<()> {
        let (session, mut entries) = (staging.session().await?, Vec::new());
        for key in keys_below(&session, String::new()).await? {
            if !NOT_ADOPTED.iter().any(|prefix| key.starts_with(prefix))
                && let Some(value) = session.stored(&key).await?
            {
                entries.push((key, value.to_vec()));
            }
        }
        let _guard = self.transition.lock().await;
        may_init(self).await?;
        if self.backend.log().is_none() {
            let mut batch = Batch::new(&session.unsealed.barrier);
            batch.expect(KEYRING_PATH, None);
            (entries.into_iter()).for_each(|(key, value)| batch.put_plain(&key, value));
            return commit_first(self, batch).await;
        }
        if 1 < self.storage.options().bootstrap_expect {
            entries.push((FORMING.to_owned(), MARK.to_vec()));
        }
        entries.sort();
        let entries = Box::new(entries.into_iter().map(Ok));
        self.storage.log()?.found(*random_bytes(), entries).await?;
        let message = "the cluster initialized itself on this node";
        self.storage
            .membership()?
            .add_to_timeline(EventKind::Membership, message);
        Ok(())
    }
}
