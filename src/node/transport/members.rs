//! Keeps one dialing task per known peer, and finds members that have moved, without a leader.
//!
//! While a member is unreachable, this node probes the addresses that it does not dial anyway:
//! those that members have left, its own included, and the application's hints. A probe is an
//! ordinary authenticated handshake, in which each side learns where the other is, so a wrong
//! hint costs only a failed connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use holdfast_formats::error::chain;
use tokio::time::sleep;

use super::address::AddressBook;
use super::dial::dial_at;
use super::handshake::check_membership;
use super::hello::Hello;
use super::outgoing;
use super::peer::Peer;
use super::service::Service;
use super::shared::Shared;
use crate::lock::Lock;
use crate::types::{LogIndex, Member, NodeId};

/// Stands for a peer that refused the handshake before naming itself.
const UNKNOWN: NodeId = NodeId(0);

pub(super) fn set(shared: &Arc<Shared>, index: LogIndex, members: BTreeMap<NodeId, Member>) {
    for (id, member) in &members {
        shared.names.note(*id, &member.name);
    }
    change_book(shared, |book| {
        book.set_members(index, members);
        true
    });
    let connections = &shared.connections;
    for hello in connections.retain_inbound(|hello| check_membership(shared, hello).is_ok()) {
        // A connected peer sends no further handshake. It needs responses even if this
        // membership, which may be an old one, lacks its address. A learned address may be newer.
        learn_if(shared, hello.node, &hello.cluster_address, || {
            !shared.roster.book.load().has_learned(hello.node)
                && check_membership(shared, &hello).is_ok()
        });
    }
}

pub(super) fn learn(shared: &Arc<Shared>, id: NodeId, address: &str) {
    learn_if(shared, id, address, || true);
}

/// Records the address in a handshake, unless the peer has been removed since its check.
pub(super) fn learn_from(shared: &Arc<Shared>, hello: &Hello) {
    let is_accepted = || check_membership(shared, hello).is_ok();
    learn_if(shared, hello.node, &hello.cluster_address, is_accepted);
}

/// The membership cannot change between `condition` and the update.
fn learn_if(shared: &Arc<Shared>, id: NodeId, address: &str, condition: impl FnOnce() -> bool) {
    shared.names.note_address(id, address);
    change_book(shared, |book| condition() && book.learn(id, address));
    if let Some(peer) = shared.roster.peer(id) {
        peer.wake.notify_one();
    }
}

/// If `change` returns true, publishes the book, and starts and stops dialing tasks to match.
fn change_book(shared: &Arc<Shared>, change: impl FnOnce(&mut AddressBook) -> bool) {
    let roster = &shared.roster;
    let _serial = roster.changes.locked();
    let mut book = AddressBook::clone(&roster.book.load());
    if !change(&mut book) {
        return;
    }
    // The dialing tasks read the book as soon as they start.
    let (book, own) = (Arc::new(book), roster.own.load().node);
    roster.book.store(Arc::clone(&book));
    let (mut previous, mut peers) = (BTreeMap::clone(&roster.peers.load()), BTreeMap::new());
    for id in book.ids().filter(|id| *id != own) {
        let peer = previous.remove(&id).unwrap_or_else(|| {
            let (peer, queue) = Peer::new(id, &shared.settings, shared.stop.child_token());
            if !shared.stop.is_cancelled() {
                let task = outgoing::run(Arc::clone(shared), Arc::clone(&peer), queue);
                shared.tasks.spawn_on(task, &shared.runtime);
            }
            peer
        });
        let duplicate = peers.insert(id, peer);
        assert!(duplicate.is_none(), "a peer has two dialing tasks");
    }
    previous.values().for_each(|removed| removed.stop.cancel());
    roster.peers.store(Arc::new(peers));
}

pub(super) async fn probe_forever(shared: Arc<Shared>) {
    loop {
        sleep(shared.settings.timing.backoff_max).await;
        let addresses = shared.roster.addresses_to_probe();
        join_all(addresses.iter().map(|address| probe(&shared, address))).await;
    }
}

async fn probe(shared: &Arc<Shared>, address: &str) {
    // A Raft connection would replace the one that this node may have there.
    match dial_at(shared, None, Service::Forward, address).await {
        Ok((_, hello)) => learn_from(shared, &hello),
        Err(error) => {
            tracing::debug!(address, error = %shared.names.applied_to(&chain(&error)),
                "probe found no member");
            if error.is_tls_mismatch() {
                shared.roster.tls_mismatch.notify_one();
            }
            if let Some((goodbye, refuser)) = error.goodbye() {
                shared.names.note_address(UNKNOWN, address);
                shared.handler.refused(UNKNOWN, goodbye, refuser);
            }
        }
    }
}
