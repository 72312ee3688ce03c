//! The transport's callbacks. They run on its runtime, and must not block unless they say so.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpStream;
use tokio_rustls::StartHandshake;

use super::hello::{Goodbye, Hello};
use super::message::PeerMessage;
use super::roster::Roster;
use super::service::{PeerStream, Service};
use super::snapshot::{SinkError, SnapshotOffer, SnapshotSink};
use crate::types::{ClusterId, Incarnation, NodeId};

/// The node's side of the transport.
pub trait Handler: Send + Sync + 'static {
    /// Two connections of one peer may briefly overlap, so messages can arrive out of order.
    fn message(&self, from: NodeId, incarnation: Incarnation, message: PeerMessage);

    /// Called before a connection waits for more input. Until then, messages may stay queued.
    fn flush(&self) {}

    /// Called when a connection is lost, and after each failed attempt to connect.
    fn unreachable(&self, peer: NodeId);

    /// Called after each attempt to connect that either side refuses.
    fn refused(&self, peer: NodeId, goodbye: &Goodbye, refuser: Refuser);

    /// May refuse an inbound peer whose cluster, membership and incarnation are valid.
    fn accept(&self, hello: &Hello, service: Service) -> Result<(), Goodbye>;

    /// May block. A sink that already holds part of this snapshot resumes the stream.
    fn snapshot(
        &self,
        from: NodeId,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SinkError>;
}

/// Which side of a connection refused the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refuser {
    /// This node.
    This,
    /// The peer.
    Peer,
}

/// Serves one connection. The transport drops it when it stops.
pub type Session = BoxFuture<'static, ()>;

/// An unauthenticated client that offers one of [`Services::foreign_protocols`].
pub struct ForeignClient {
    pub protocol: &'static [u8],
    pub tls: StartHandshake<TcpStream>,
    pub address: String,
    /// This node's cluster.
    pub cluster: ClusterId,
}

/// The application's side of the cluster port.
pub trait Services: std::any::Any + Send + Sync {
    /// Serves an authenticated peer that forwards requests.
    fn forward(&self, _hello: Hello, _stream: PeerStream) -> Session {
        Box::pin(async {})
    }

    /// What this node adds to each pong.
    fn gossip(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Receives what the peer `node_id` has added to a pong.
    fn hear_gossip(&self, _node_id: &str, _gossip: &[u8], _round_trip: Duration) {}

    /// The ALPN names for [`Self::accept_foreign`], in order of preference.
    fn foreign_protocols(&self) -> &'static [&'static [u8]] {
        &[]
    }

    /// Completes TLS and authenticates the client. The timeout and the limit on unauthenticated
    /// handshakes apply to this future, but not to the session that it returns.
    fn accept_foreign(&self, _client: ForeignClient) -> BoxFuture<'_, io::Result<Option<Session>>> {
        Box::pin(async { Ok(None) })
    }

    /// Whether the peer's release sends pongs while it receives data, and expects heartbeats to
    /// overtake data. Such a release also ignores application messages that it does not know.
    fn counts_progress(&self, _hello: &Hello) -> bool {
        true
    }

    /// A task that reacts to [`Roster::tls_mismatch`] until the transport stops.
    fn watch_mismatches<'a>(&'a self, _roster: &'a Roster) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
}

impl Services for () {}
