//! Framed messages between nodes, over mutual TLS on the cluster port.
//!
//! One listener serves three services, selected by ALPN: Raft messages, snapshot streams and
//! forwarded requests. Every connection starts with a handshake in which both sides give their
//! node and incarnation, and a refused node learns the reason. A node keeps dialing every peer
//! that it knows, so each direction has its own connection.
//!
//! The transport may lose and reorder messages, but it sends none twice. It never blocks the
//! core, buffers without bound, or parses a frame from an unauthenticated client. It does not know
//! where snapshots are stored, or what a forwarded connection carries.

#![allow(
    clippy::result_large_err,
    reason = "`SnapshotSendError` is released, and rare"
)]

mod address;
mod arrival;
mod backoff;
mod connections;
mod credentials;
mod dial;
mod direct;
mod endpoint;
pub mod forwarded;
pub mod frame;
mod handler;
mod handshake;
pub mod hello;
mod incoming;
mod limits;
mod listener;
mod members;
mod message;
mod names;
mod outgoing;
mod peer;
mod pong;
mod roster;
mod service;
mod settings;
mod shared;
pub mod snapshot;
mod snapshot_receive;
mod snapshot_send;
mod witness;

pub use address::{AddressError, check_advertised, check_beside};
pub use backoff::{Backoff, jitter};
pub use credentials::{Certificates, Credentials, SharedKeys, TlsConfigs};
pub use dial::{DialError, connect};
pub use endpoint::{Transport, TransportError};
pub use handler::{ForeignClient, Handler, Refuser, Services, Session};
pub use hello::{DurableEnd, Goodbye, GreetingError, Hello, MembershipProof, Run};
pub use incoming::bare_heartbeat;
pub use listener::tls_failure;
pub use message::PeerMessage;
pub use names::PeerNames;
pub use peer::{PeerState, Rejection};
pub use roster::Roster;
pub use service::{PeerStream, Service, certificate_of, vouches_for_words};
pub use settings::{OwnDurableEnd, Timing, TransportSettings};
pub use snapshot::{
    SinkError, SnapshotId, SnapshotOffer, SnapshotProgress, SnapshotSink, SnapshotSource,
    SourceError,
};
pub use snapshot_send::SnapshotSendError;
pub use witness::{Seen, Witness};

#[cfg(test)]
mod tests;
