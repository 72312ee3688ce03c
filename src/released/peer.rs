//! The released peer transport: the node's transport with Holdfast's keyring and services.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use holdfast_cluster::peer::link::Acceptor;
use holdfast_cluster::peer::{
    PeerState, PeerTls, PortHandlers, PortServices, TlsError, peer_state,
};
use holdfast_node::transport::{
    self, Goodbye, Hello, MembershipProof, OwnDurableEnd, PeerMessage, PeerNames, PeerStream,
    Refuser, Service, SinkError, SnapshotOffer, SnapshotProgress, SnapshotSink, SnapshotSource,
    Timing, TransportError, TransportSettings,
};
use tokio::runtime::Handle;

use super::peer_errors::{DialError, SnapshotSendError};
use super::witness::Witness;
use crate::membership::PeerKeys;
use crate::raft::message::Message;
use crate::types::{Incarnation, LogIndex, Member, NodeId, RepairMessage};

/// The transport's callbacks. They run on its runtime, and must not block unless they say so.
pub trait Handler: Send + Sync + 'static {
    /// Receives a message from an accepted peer. Two connections of one peer may briefly overlap,
    /// so messages can arrive out of order.
    fn message(&self, from: NodeId, incarnation: Incarnation, message: Message);

    /// Receives a log repair message.
    fn repair(&self, _from: NodeId, _message: RepairMessage) {}

    /// Called when a connection is lost, and after each failed attempt to connect.
    fn unreachable(&self, _peer: NodeId) {}

    /// Called after each attempt to connect that either side refuses.
    fn refused(&self, _peer: NodeId, _goodbye: &Goodbye, _refuser: Refuser) {}

    /// May refuse an inbound peer whose cluster, membership and incarnation are valid.
    fn accept(&self, _hello: &Hello, _service: Service) -> Result<(), Goodbye> {
        Ok(())
    }

    /// Opens a sink, and may block. One that holds part of this snapshot resumes the stream.
    fn snapshot(
        &self,
        _from: NodeId,
        _offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SinkError> {
        Err(SinkError("this node does not accept snapshots".to_owned()))
    }

    /// What serves DR secondaries.
    #[doc(hidden)]
    fn link_acceptor(&self) -> Option<Arc<dyn Acceptor>> {
        None
    }

    /// The signed notice for a member that knows the public key `anchor`, on the connection
    /// with this binding.
    #[doc(hidden)]
    fn key_notice(
        &self,
        _anchor: [u8; 32],
        _channel: [u8; 32],
    ) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }

    /// Serves a peer that forwards requests; the connection lasts as long as
    /// the future, which is dropped when the transport stops.
    fn forward(&self, _hello: Hello, _stream: PeerStream) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

struct Adapter(Arc<dyn Handler>);

impl transport::Handler for Adapter {
    fn message(&self, from: NodeId, incarnation: Incarnation, message: PeerMessage) {
        // A message without a released form is dropped.
        let _ = match message {
            PeerMessage::Raft(it) => {
                (it.try_into()).map(|it| self.0.message(from, incarnation, it))
            }
            PeerMessage::Repair(it) => it.try_into().map(|it| self.0.repair(from, it)),
            _ => Err(()),
        };
    }

    fn unreachable(&self, peer: NodeId) {
        self.0.unreachable(peer);
    }

    fn refused(&self, peer: NodeId, goodbye: &Goodbye, refuser: Refuser) {
        self.0.refused(peer, goodbye, refuser);
    }

    fn accept(&self, hello: &Hello, service: Service) -> Result<(), Goodbye> {
        self.0.accept(hello, service)
    }

    fn snapshot(
        &self,
        from: NodeId,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SinkError> {
        self.0.snapshot(from, offer)
    }
}

/// Parameters of a transport.
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// Where to listen; port 0 for any.
    pub listen: SocketAddr,
    /// Messages waiting for one peer, at most.
    pub queue_messages_max: usize,
    /// Bytes waiting for one peer, at most; one message always fits.
    pub queue_bytes_max: usize,
    /// The limit on concurrent inbound handshakes.
    pub handshakes_max: usize,
    /// The limit on open inbound connections.
    pub connections_max: usize,
    /// Limit of each snapshot stream sent; `None` for none.
    pub snapshot_bytes_per_second: Option<u64>,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The records of the peers' runs and acknowledgements.
    pub witness: Arc<Witness>,
    /// The end of this node's durable state.
    pub durable: Arc<OwnDurableEnd>,
    /// Set while this node's disk lacks free space.
    pub is_full: Arc<AtomicBool>,
}

mirror! {
    struct TransportOptions <=> TransportSettings {
        listen, queue_messages_max, queue_bytes_max, handshakes_max, connections_max,
        snapshot_bytes_per_second, timing, witness(Witness::wrap, Witness::share), durable, is_full,
        ..TransportSettings::new(listen)
    }
}

impl TransportOptions {
    /// The defaults.
    #[must_use]
    pub fn new(listen: SocketAddr) -> Self {
        TransportSettings::new(listen).into()
    }
}

/// Owns the listener on the cluster port, and one outbound connection to every known peer.
/// Dropping it stops everything, as [`Transport::shutdown`] does, but without waiting.
pub struct Transport {
    inner: transport::Transport,
    tls: Arc<PeerTls>,
    services: Arc<PortServices>,
}

impl Transport {
    /// Serves the cluster port on `runtime`, under the identity `own`. Does not block.
    pub fn start(
        runtime: &Handle,
        options: TransportOptions,
        own: Hello,
        tls: Arc<PeerTls>,
        handler: Arc<dyn Handler>,
    ) -> Result<Self, TransportError> {
        let (forwarder, signer, primary) = (handler.clone(), handler.clone(), handler.clone());
        let forward = move |hello, stream| forwarder.forward(hello, stream);
        let notices = move |anchor, channel| signer.key_notice(anchor, channel);
        let slot = Arc::new(Mutex::new(PortHandlers {
            forward: Some(Arc::new(forward)),
            notices: Some(Arc::new(notices)),
            ..PortHandlers::default()
        }));
        let mut services = PortServices::new(Arc::clone(&tls), slot);
        services.link = Box::new(move || primary.link_acceptor());
        let services = Arc::new(services);
        let inner = transport::Transport::start(
            runtime,
            options.into(),
            own,
            services.credentials(),
            Arc::new(Adapter(handler)),
            services.clone(),
            PeerNames::default(),
        )?;
        Ok(Self {
            inner,
            tls,
            services,
        })
    }

    /// Forgets the keyring and closes every Raft connection, as sealing requires.
    pub fn clear_keyring(&self) {
        self.tls.clear();
        self.inner.disconnect();
    }

    /// Opens an authenticated connection for forwarding requests.
    pub async fn dial_forward(&self, peer: NodeId) -> Result<(PeerStream, Hello), DialError> {
        Ok(self.inner.dial_forward(peer).await?)
    }

    /// Returns once `peer` has verified and staged the snapshot. Resumes an interrupted stream as
    /// long as it makes progress.
    #[allow(
        clippy::result_large_err,
        reason = "`SnapshotSendError` is released, and rare"
    )]
    pub async fn send_snapshot(
        &self,
        peer: NodeId,
        source: Arc<dyn SnapshotSource>,
    ) -> Result<(), SnapshotSendError> {
        Ok(self.inner.send_snapshot(peer, source).await?)
    }

    /// Callable from any thread. Passes the outcome to `done`, unless the transport stops first.
    pub fn send_snapshot_in_background(
        &self,
        peer: NodeId,
        source: Arc<dyn SnapshotSource>,
        done: impl FnOnce(Result<(), SnapshotSendError>) + Send + 'static,
    ) {
        let inner = &self.inner;
        inner.send_snapshot_in_background(peer, source, |it| done(it.map_err(Into::into)));
    }

    /// Closes the listener and every connection, and waits until the port can be reused.
    pub async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

delegate! {
    impl Transport {
        /// Queues a message from any thread, without blocking. If the peer is unknown or its queue
        /// is full, the message is dropped and counted.
        pub fn send(&self, to: NodeId, message: Message) =>
            self.inner.send(to, PeerMessage::Raft(message.into()));
        /// As [`Transport::send`], for log repair.
        pub fn send_repair(&self, to: NodeId, message: RepairMessage) =>
            self.inner.send(to, PeerMessage::Repair(message.into()));
        /// Replaces the keyring; see [`PeerTls::install`].
        pub fn install_keyring(&self, keys: PeerKeys) -> Result<bool, TlsError> =>
            self.tls.install(keys);
        /// What peers hold for a node with a former unseal key. None of it is authenticated.
        #[must_use] pub fn successions(&self) -> Vec<Vec<u8>> => self.services.successions();
        /// The state of the connection to each peer.
        #[must_use] pub fn peer_states(&self) -> BTreeMap<NodeId, PeerState> =>
            self.inner.peer_states().into_iter().map(|(id, it)| (id, peer_state(it))).collect();
        /// The listener's address.
        #[must_use] pub fn local_address(&self) -> SocketAddr;
        /// Sets the peers to dial and accept, and the log index of the active membership. Closes
        /// the connections from all other nodes, unless they have a newer membership.
        pub fn set_members(&self, index: LogIndex, members: BTreeMap<NodeId, Member>);
        /// Sets the newest committed membership, which refusals carry as proof.
        pub fn set_committed(&self, proof: MembershipProof);
        /// Dials a peer that no membership names yet, such as one from a join response.
        pub fn learn(&self, peer: NodeId, address: &str);
        /// Replaces this node's identity, from the next handshake on.
        pub fn set_own(&self, own: Hello);
        /// The progress of an inbound snapshot that covers more than `applied`.
        #[must_use] pub fn arriving_snapshot(&self, applied: LogIndex) -> Option<SnapshotProgress>;
        /// Whether a node's disk has free space; `None` for a peer that has not reported.
        #[must_use] pub fn has_room(&self, id: NodeId) -> Option<bool>;
        /// Counts the messages for unknown peers.
        #[must_use] pub fn unroutable_count(&self) -> u64;
        /// Closes every Raft connection, so that new ones use the current keyring and identity.
        pub fn disconnect(&self);
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Transport on {}", self.local_address())
    }
}
