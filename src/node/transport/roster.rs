//! This node's identity, and the peers and addresses that it knows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::Notify;

use super::address::AddressBook;
use super::hello::{Hello, MembershipProof};
use super::peer::Peer;
use crate::types::{ClusterId, NodeId};

pub struct Roster {
    /// Notified when a connection fails as if the two sides had no TLS key in common.
    pub tls_mismatch: Notify,
    pub(super) own: ArcSwap<Hello>,
    pub(super) book: ArcSwap<AddressBook>,
    /// Every other node in `book`.
    pub(super) peers: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    /// Serializes changes of `book` and `peers`.
    pub(super) changes: Mutex<()>,
    /// Unverified addresses at which members may be.
    pub(super) hints: ArcSwap<BTreeSet<String>>,
    pub(super) committed: ArcSwapOption<MembershipProof>,
}

impl Roster {
    pub(super) fn new(own: Hello) -> Self {
        Self {
            tls_mismatch: Notify::new(),
            own: ArcSwap::from_pointee(own),
            book: ArcSwap::default(),
            peers: ArcSwap::default(),
            changes: Mutex::default(),
            hints: ArcSwap::default(),
            committed: ArcSwapOption::empty(),
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.own.load().cluster
    }

    /// Every address at which a peer may be.
    pub fn addresses(&self) -> Vec<String> {
        let (book, own) = (self.book.load(), self.own.load().node);
        let others = book.ids().filter(|id| *id != own);
        let known = others.flat_map(|id| book.candidates(id));
        known.chain(self.addresses_to_probe()).collect()
    }

    /// Dials every disconnected peer without waiting for its backoff.
    pub fn redial(&self) {
        for peer in self.peers.load().values() {
            peer.wake.notify_one();
        }
    }

    pub(super) fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.load().get(&id).cloned()
    }

    /// Where an unreachable member may be; empty while all members are connected.
    pub(super) fn addresses_to_probe(&self) -> BTreeSet<String> {
        let (book, peers) = (self.book.load(), self.peers.load());
        let is_missing = |id: &NodeId| peers.get(id).is_some_and(|peer| !peer.status().connected);
        if !book.members().keys().any(is_missing) {
            return BTreeSet::new();
        }
        let mut addresses = BTreeSet::clone(&self.hints.load());
        addresses.extend(book.members().values().map(|member| member.address.clone()));
        addresses.remove(&self.own.load().cluster_address);
        for latest in peers.keys().filter_map(|id| book.candidates(*id).pop()) {
            addresses.remove(&latest);
        }
        addresses
    }
}
