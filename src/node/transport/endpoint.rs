//! The handle through which a node reaches its peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;

use super::address::{AddressError, check_advertised};
use super::credentials::Credentials;
use super::dial::{DialError, dial};
use super::handler::{Handler, Services};
use super::hello::{Hello, MembershipProof};
use super::limits::Limits;
use super::message::PeerMessage;
use super::names::PeerNames;
use super::peer::{PeerState, Rejection};
use super::roster::Roster;
use super::service::{PeerStream, Service};
use super::settings::TransportSettings;
use super::shared::Shared;
use super::snapshot::{SnapshotProgress, SnapshotSource};
use super::snapshot_send::{self, SnapshotSendError};
use super::{listener, members};
use crate::types::{LogIndex, Member, NodeId};

const HINTS_MAX: usize = 64;

/// Why a transport could not start.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// Peers could not use the advertised address.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The cluster port cannot be listened on.
    #[error("failed to listen on {address}")]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
}

/// Owns the listener on the cluster port, and one outbound connection to every known peer. Dropping
/// it stops everything, as [`Transport::shutdown`] does, but without waiting.
pub struct Transport {
    pub(super) shared: Arc<Shared>,
    local_address: SocketAddr,
    unroutable: AtomicU64,
}

impl Transport {
    /// Serves the cluster port on `runtime`, and keeps `names` up to date. Does not block.
    pub fn start(
        runtime: &Handle,
        settings: TransportSettings,
        own: Hello,
        credentials: Arc<Credentials>,
        handler: Arc<dyn Handler>,
        services: Arc<dyn Services>,
        names: PeerNames,
    ) -> Result<Self, TransportError> {
        if check_advertised(&own.cluster_address)? {
            tracing::warn!(address = %own.cluster_address,
                "the cluster address is a loopback address: peers on other machines cannot use it");
        }
        let address = settings.listen;
        let listen_error = |source| TransportError::Listen { address, source };
        let _entered = runtime.enter();
        let listener = listener::bind(address).map_err(listen_error)?;
        let local_address = listener.local_addr().map_err(listen_error)?;
        names.note(own.node, &own.name);
        let limits = Arc::new(Limits::new(&settings));
        let shared = Arc::new(Shared {
            settings,
            credentials,
            handler,
            services,
            names,
            roster: Roster::new(own),
            connections: Default::default(),
            arrivals: Default::default(),
            stop: Default::default(),
            tasks: Default::default(),
            runtime: runtime.clone(),
        });
        shared.spawn(listener::serve(Arc::clone(&shared), limits, listener));
        shared.spawn(members::probe_forever(Arc::clone(&shared)));
        let task = Arc::clone(&shared);
        shared.spawn(async move { task.services.watch_mismatches(&task.roster).await });
        Ok(Self {
            unroutable: AtomicU64::new(0),
            shared,
            local_address,
        })
    }

    pub fn names(&self) -> &PeerNames {
        &self.shared.names
    }

    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Queues a message from any thread, without blocking. If the peer is unknown or its queue is
    /// full, the message is dropped and counted.
    pub fn send(&self, to: NodeId, message: PeerMessage) {
        match self.shared.roster.peers.load().get(&to) {
            Some(peer) => peer.push(message),
            None => _ = self.unroutable.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Sets the peers to dial and accept, and the log index of the active membership. Closes the
    /// Raft connections from all other nodes, unless they have a newer membership.
    pub fn set_members(&self, index: LogIndex, members: BTreeMap<NodeId, Member>) {
        members::set(&self.shared, index, members);
    }

    /// Sets the newest committed membership, which refusals carry as proof.
    pub fn set_committed(&self, proof: MembershipProof) {
        let (shared, members) = (&self.shared, &proof.membership.members);
        // The witness keeps a connected non-member. It may be joining, or rejoin before its
        // connection ends, and would send no further handshake.
        let keep = |id| members.contains_key(&id) || !shared.connections.open(id).is_empty();
        shared.settings.witness.retain(keep);
        shared.roster.committed.store(Some(Arc::new(proof)));
    }

    /// Dials a peer that no membership names yet, such as one from a join response.
    pub fn learn(&self, peer: NodeId, address: &str) {
        members::learn(&self.shared, peer, address);
    }

    /// Replaces the addresses that are probed while a member is unreachable.
    pub fn set_hints(&self, mut addresses: Vec<String>) {
        addresses.retain(|it| check_advertised(it).is_ok());
        let hints = addresses.into_iter().take(HINTS_MAX).collect();
        self.shared.roster.hints.store(Arc::new(hints));
    }

    /// Replaces this node's identity, from the next handshake on.
    pub fn set_own(&self, own: Hello) {
        self.shared.roster.own.store(Arc::new(own));
    }

    /// The progress of an inbound snapshot that covers more than `applied`.
    pub fn arriving_snapshot(&self, applied: LogIndex) -> Option<SnapshotProgress> {
        self.shared.arrivals.beyond(applied)
    }

    pub fn peer_states(&self) -> BTreeMap<NodeId, PeerState> {
        let peers = self.shared.roster.peers.load();
        peers.iter().map(|(id, peer)| (*id, peer.state())).collect()
    }

    /// Why a peer rejects this node, if it is connected to none.
    pub fn rejection(&self) -> Option<Rejection> {
        let peers = self.shared.roster.peers.load();
        if peers.values().any(|peer| peer.status().connected) {
            return None;
        }
        let mut peers = peers.values();
        peers.find_map(|peer| peer.status().rejection.clone())
    }

    /// For how long this node has been unable to connect to `id`.
    pub fn unreachable_for(&self, id: NodeId) -> Option<Duration> {
        let since = self.shared.roster.peer(id)?.status().failing_since?;
        Some(since.elapsed())
    }

    /// Whether the disk of this node or a peer has free space; `None` if the peer has not reported.
    pub fn has_room(&self, id: NodeId) -> Option<bool> {
        if id == self.shared.roster.own.load().node {
            return Some(!self.shared.settings.is_full.load(Ordering::Relaxed));
        }
        self.shared.roster.peer(id)?.state().has_room
    }

    /// Counts the messages for unknown peers.
    pub fn unroutable_count(&self) -> u64 {
        self.unroutable.load(Ordering::Relaxed)
    }

    /// Closes every Raft connection, so that the next ones use the current credentials and
    /// identity.
    pub fn disconnect(&self) {
        self.shared.connections.retain_inbound(|_| false);
        for peer in self.shared.roster.peers.load().values() {
            peer.disconnect.notify_waiters();
        }
    }

    /// Opens an authenticated connection for forwarding requests.
    pub async fn dial_forward(&self, peer: NodeId) -> Result<(PeerStream, Hello), DialError> {
        dial(&self.shared, peer, Service::Forward).await
    }

    /// Returns once `peer` has verified and staged the snapshot. Resumes an interrupted stream as
    /// long as it makes progress.
    pub async fn send_snapshot(
        &self,
        peer: NodeId,
        source: Arc<dyn SnapshotSource>,
    ) -> Result<(), SnapshotSendError> {
        snapshot_send::send(&self.shared, peer, source).await
    }

    /// Callable from any thread. Passes the outcome to `done`, unless the transport stops first.
    pub fn send_snapshot_in_background(
        &self,
        peer: NodeId,
        source: Arc<dyn SnapshotSource>,
        done: impl FnOnce(Result<(), SnapshotSendError>) + Send + 'static,
    ) {
        let shared = Arc::clone(&self.shared);
        self.shared.spawn(async move {
            let outcome = snapshot_send::send(&shared, peer, source).await;
            done(outcome);
        });
    }

    /// Closes the listener and every connection, and waits until the port can be reused.
    pub async fn shutdown(&self) {
        self.shared.stop.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}
