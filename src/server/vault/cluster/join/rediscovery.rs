//! A member without a leader asks its `retry_join` targets for their cluster
//! addresses, in case every recorded address is stale. The responses are only
//! hints: the peer transport authenticates the node at each address.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::Backoff;
use crate::vault::cluster::join_search::{found, told};
use crate::vault::{JoinTarget, LeaderApi, Vault, lock};

/// An ordinary election is over sooner.
const LEADERLESS_MIN: Duration = Duration::from_secs(2);
/// Bounds how long one unresponsive target delays the others.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// A DNS name and a port.
const ADDRESS_BYTES_MAX: usize = 260;

/// Runs until the vault is dropped.
pub(super) async fn watch(vault: Weak<Vault>) {
    let mut backoff = Backoff::default();
    let mut logged = None;
    loop {
        sleep(backoff.next()).await;
        let Some(vault) = vault.upgrade() else { return };
        let is_leaderless = vault.silence().is_some_and(|it| LEADERLESS_MIN <= it);
        if !is_leaderless || !vault.has_joined() || vault.unsealed.load().is_none() {
            (backoff, logged) = (Backoff::default(), None);
            continue;
        }
        let addresses = configured_addresses(&vault).await;
        if logged.as_ref() != Some(&addresses) {
            tracing::info!(
                ?addresses,
                "no leader; probing cluster addresses from retry_join"
            );
            logged = Some(addresses.clone());
        }
        vault.backend.suggest_addresses(addresses);
    }
}

/// The cluster addresses that the `retry_join` targets report.
pub(in crate::vault) async fn configured_addresses(vault: &Vault) -> Vec<String> {
    let (api, targets) = (&vault.parts.leader_api, lock(&vault.join_stanzas).clone());
    let lookups = targets.iter().map(|target| cluster_addresses(api, target));
    let mut addresses = join_all(lookups).await.concat();
    addresses.sort();
    addresses.dedup();
    addresses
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
