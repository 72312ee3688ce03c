//! Finds members that are not at their recorded address, without a leader.
//!
//! While a member is unreachable, this node probes the addresses that it does not
//! dial anyway: those that members have left, its own included, and hints from
//! `retry_join`. A probe is an ordinary authenticated handshake, in which both
//! sides learn where the other is, so a wrong hint costs only a failed connection.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use holdfast_formats::error::chain;
use tokio::time::sleep;

use super::inquiry;
use super::shared::Shared;
use super::tls::Service;
use crate::types::NodeId;

/// Hints kept, at most.
pub(super) const HINTS_MAX: usize = 64;

/// Stands for a peer that refused the handshake before naming itself.
const UNKNOWN: NodeId = NodeId(0);

/// Probes at intervals until the transport stops.
pub(super) async fn watch(shared: Arc<Shared>) {
    let probing = async {
        loop {
            sleep(shared.options.timing.backoff_max).await;
            let addresses = addresses_to_probe(&shared);
            join_all(addresses.iter().map(|address| probe(&shared, address))).await;
        }
    };
    tokio::select! {
        () = shared.stop.cancelled() => {}
        () = probing => {}
    }
}

/// Where an unreachable member may be; empty while all members are connected.
pub(super) fn addresses_to_probe(shared: &Shared) -> BTreeSet<String> {
    let (book, peers) = (shared.book.load(), shared.peers.load());
    let is_missing = |id: &NodeId| peers.get(id).is_some_and(|peer| !peer.status().connected);
    if !book.members().keys().any(is_missing) {
        return BTreeSet::new();
    }
    let mut addresses = BTreeSet::clone(&shared.hints.load());
    addresses.extend(book.members().values().map(|member| member.address.clone()));
    addresses.remove(&shared.own_hello().cluster_address);
    for latest in peers.keys().filter_map(|id| book.candidates(*id).pop()) {
        addresses.remove(&latest);
    }
    addresses
}

async fn probe(shared: &Arc<Shared>, address: &str) {
    // A raft connection would replace the one that this node may have there.
    match shared.dial_at(None, Service::Forward, address).await {
        Ok((_, hello)) => shared.learn(hello.node, &hello.cluster_address),
        Err(error) => {
            tracing::debug!(address, error = %shared.names.applied_to(&chain(&error)),
                "probe found no member");
            if inquiry::is_about_keys(&error) {
                shared.keyring_doubt.notify_one();
            }
            if let Some((goodbye, refuser)) = error.goodbye() {
                shared.names.note_address(UNKNOWN, address);
                shared.handler.refused(UNKNOWN, goodbye, refuser);
            }
        }
    }
}
