//! A member without a leader asks its `retry_join` targets for their cluster
//! addresses, in case every recorded address is stale. The responses are only
//! hints: the peer transport authenticates the node at each address.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::Joiner;
use super::search::{found, told};
use crate::vault::tasks::Backoff;
use crate::vault::{JoinTarget, LeaderApi, Result, lock};

/// An ordinary election is over sooner.
const LEADERLESS_MIN: Duration = Duration::from_secs(2);
/// Bounds how long one unresponsive target delays the others.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// A DNS name and a port.
const ADDRESS_BYTES_MAX: usize = 260;

impl Joiner {
    /// The task's state is its backoff and the addresses that it logged last.
    pub(super) async fn rediscover(
        &self,
        (backoff, logged): &mut (Backoff, Option<Vec<String>>),
    ) -> Result<()> {
        let is_leaderless = self
            .storage
            .silence()
            .is_some_and(|it| LEADERLESS_MIN <= it);
        if !is_leaderless || !self.storage.has_joined() || lock(&self.stanzas).is_empty() {
            (*backoff, *logged) = Default::default();
        } else if !backoff.is_waiting() {
            let addresses = self.configured_addresses().await;
            if logged.replace(addresses.clone()).as_ref() != Some(&addresses) {
                tracing::info!(
                    addresses = addresses.join(", "),
                    "no leader; probing cluster addresses from retry_join"
                );
            }
            self.storage.membership()?.suggest_addresses(addresses);
            backoff.begin_wait();
        }
        Ok(())
    }

    /// The cluster addresses that the `retry_join` targets report.
    pub(crate) async fn configured_addresses(&self) -> Vec<String> {
        let (api, targets) = (&self.leader_api, lock(&self.stanzas).clone());
        let lookups = targets.iter().map(|target| cluster_addresses(api, target));
        let mut addresses = join_all(lookups).await.concat();
        addresses.sort();
        addresses.dedup();
        addresses
    }
}

async fn cluster_addresses(api: &Arc<dyn LeaderApi>, target: &JoinTarget) -> Vec<String> {
    let servers = found(Arc::clone(api), target.clone()).await.map_err(told);
    let servers = servers.unwrap_or_else(|(_, reason)| {
        tracing::warn!(reason, "failed to discover members; will retry");
        Vec::new()
    });
    let requests = servers
        .iter()
        .map(|server| timeout(REQUEST_TIMEOUT, api.cluster_addresses(server)));
    let addresses = join_all(requests).await.into_iter().flatten().flatten();
    addresses
        .filter(|it| it.len() <= ADDRESS_BYTES_MAX)
        .collect()
}
