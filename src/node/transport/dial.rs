//! Dials a peer: name resolution, TCP, TLS and the peer handshake. Each stage has its own error,
//! so that an operator sees which one failed.

use std::io;
use std::time::Duration;

use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::credentials::is_mismatch;
use super::handler::Refuser;
use super::handshake;
use super::hello::{Goodbye, GreetingError, Hello};
use super::service::{PeerStream, Service, service_of};
use super::shared::Shared;
use crate::types::NodeId;

type Dialed = Result<(PeerStream, Hello), DialError>;

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("the address of node {0} is not known")]
    NoAddress(NodeId),
    #[error("cannot connect to {address}: no TLS credentials are loaded")]
    NoCredentials { address: String },
    #[error("failed to resolve {address}")]
    Resolve { address: String, source: io::Error },
    #[error("failed to connect to {address}")]
    Connect { address: String, source: io::Error },
    #[error("TLS handshake with {address} failed")]
    Tls { address: String, source: io::Error },
    #[error("peer handshake with {address} failed")]
    Handshake {
        address: String,
        source: GreetingError,
    },
    #[error("{stage} {address}: timed out after {limit:?}")]
    TimedOut {
        stage: &'static str,
        address: String,
        limit: Duration,
    },
}

impl DialError {
    /// The reason for a refusal, and which side refused.
    pub fn goodbye(&self) -> Option<(&Goodbye, Refuser)> {
        let Self::Handshake { source, .. } = self else {
            return None;
        };
        match source {
            GreetingError::RefusedByPeer(goodbye) => Some((goodbye, Refuser::Peer)),
            GreetingError::Refused { goodbye, .. } => Some((goodbye, Refuser::This)),
            _ => None,
        }
    }

    /// Whether the two sides may have no TLS key in common. That includes a lost connection,
    /// because a server that refuses a client may close before the client reads the alert.
    pub(super) fn is_tls_mismatch(&self) -> bool {
        match self {
            Self::Tls { source, .. } => is_mismatch(source),
            Self::Handshake { source, .. } => {
                matches!(source, GreetingError::Frame(_) | GreetingError::Io(_))
            }
            _ => false,
        }
    }
}

/// Tries each known address, until `peer` responds at one.
pub(super) async fn dial(shared: &Shared, peer: NodeId, service: Service) -> Dialed {
    let mut last = DialError::NoAddress(peer);
    let candidates = shared.roster.book.load().candidates(peer);
    for address in candidates {
        match dial_checked(shared, peer, service, &address).await {
            Ok(connected) => return Ok(connected),
            Err(error) => {
                if error.is_tls_mismatch() {
                    shared.roster.tls_mismatch.notify_one();
                }
                // A stale address must not hide the peer's refusal.
                if !last.goodbye().is_some_and(|(it, _)| it.is_lasting()) {
                    last = error;
                }
            }
        }
    }
    Err(last)
}

/// A Raft connection that reaches the wrong member replaces this node's working
/// connection to that member. After one such mistake, a forwarding connection
/// first checks which node is at the address.
async fn dial_checked(shared: &Shared, id: NodeId, service: Service, address: &str) -> Dialed {
    let peer = shared.roster.peer(id);
    if service == Service::Raft && peer.as_ref().is_some_and(|it| it.status().was_misdirected) {
        dial_at(shared, Some(id), Service::Forward, address).await?;
    }
    let dialed = dial_at(shared, Some(id), service, address).await;
    if let (Some(peer), Err(error)) = (peer, &dialed)
        && let Some((Goodbye::WrongNode { .. }, _)) = error.goodbye()
    {
        peer.status().was_misdirected = true;
    }
    dialed
}

/// Connects to `address`, expecting `peer` there, or any member if `None`.
pub(super) async fn dial_at(
    shared: &Shared,
    peer: Option<NodeId>,
    service: Service,
    address: &str,
) -> Dialed {
    let timing = &shared.settings.timing;
    let timed_out = |stage: &'static str, limit: Duration| DialError::TimedOut {
        stage,
        address: address.to_owned(),
        limit,
    };
    let before = shared.settings.witness.baseline();
    let Some(configs) = shared.credentials.current() else {
        let address = address.to_owned();
        return Err(DialError::NoCredentials { address });
    };
    let tcp = timeout(timing.connect, connect(address))
        .await
        .map_err(|_| timed_out("connect to", timing.connect))??;

    let tls_error = |source| DialError::Tls {
        address: address.to_owned(),
        source,
    };
    let handshake = async {
        let name = configs.server_name(address).map_err(tls_error)?;
        let connecting = TlsConnector::from(configs.client(service)).connect(name, tcp);
        let mut stream = PeerStream::Client(connecting.await.map_err(tls_error)?);
        if service_of(&stream) != Some(service) {
            let reason = "the peer does not offer this service";
            return Err(tls_error(io::Error::other(reason)));
        }
        let hello = handshake::initiate(shared, &mut stream, peer, &before)
            .await
            .map_err(|source| DialError::Handshake {
                address: address.to_owned(),
                source,
            })?;
        Ok((stream, hello))
    };
    timeout(timing.handshake, handshake)
        .await
        .map_err(|_| timed_out("handshake with", timing.handshake))?
}

/// Resolves the name on every attempt, since a peer may have moved, and tries each result.
pub async fn connect(address: &str) -> Result<TcpStream, DialError> {
    let resolve_error = |source| DialError::Resolve {
        address: address.to_owned(),
        source,
    };
    let resolved = lookup_host(address).await.map_err(resolve_error)?;
    let mut last = resolve_error(io::Error::other("the name has no addresses"));
    for socket_address in resolved {
        let connected = TcpStream::connect(socket_address).await;
        match connected.and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp)) {
            Ok(tcp) => return Ok(tcp),
            Err(source) => {
                let address = format!("{address} ({socket_address})");
                last = DialError::Connect { address, source };
            }
        }
    }
    Err(last)
}
