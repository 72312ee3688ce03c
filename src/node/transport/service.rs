//! The services of the cluster port, and what TLS has established about a connection.

/// An authenticated connection between peers.
pub type PeerStream = tokio_rustls::TlsStream<tokio::net::TcpStream>;

/// What a connection is for, agreed on in the TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// Consensus messages.
    Raft,
    /// A snapshot stream.
    Snapshot,
    /// Requests forwarded to the leader.
    Forward,
}

impl Service {
    /// Every service.
    pub const ALL: [Self; 3] = [Self::Raft, Self::Snapshot, Self::Forward];

    /// Its ALPN names, the newest version first.
    #[must_use]
    pub fn alpn(self) -> &'static [&'static [u8]] {
        match self {
            Self::Raft => &[b"holdfast-raft/1"],
            Self::Snapshot => &[b"holdfast-snapshot/1"],
            Self::Forward => &[FORWARD_V2, b"holdfast-forward/1"],
        }
    }

    /// The service with this ALPN name.
    #[must_use]
    pub fn of_alpn(name: &[u8]) -> Option<Self> {
        let mut services = Self::ALL.into_iter();
        services.find(|service| service.alpn().contains(&name))
    }
}

pub(super) const FORWARD_V2: &[u8] = b"holdfast-forward/2";

/// Whether a forwarding peer strips the headers that only nodes may set from its clients'
/// requests. An older release passes them on.
#[must_use]
pub fn vouches_for_words(stream: &PeerStream) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(FORWARD_V2)
}

pub(super) fn service_of(stream: &PeerStream) -> Option<Service> {
    Service::of_alpn(stream.get_ref().1.alpn_protocol()?)
}

/// The certificate that the other side presented, in DER.
pub fn certificate_of(stream: &PeerStream) -> Vec<u8> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    chain.first().map(|it| it.to_vec()).unwrap_or_default()
}
