//! Calling a peer: name resolution, TCP, TLS, greeting; each with its own
//! error, so that an operator sees which of them failed.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream, server};

use super::frame::FrameError;
use super::hello::{self, Goodbye, GreetingError, Hello, Printable};
use super::inquiry;
use super::link;
use super::shared::Shared;
use super::tls::{LoadedKeyring, Service, VOUCHING};
use super::witness::Picture;
use crate::types::NodeId;

/// An authenticated connection between peers.
pub type PeerStream = TlsStream<TcpStream>;

/// Which side of a conversation refused the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refuser {
    /// This node.
    This,
    /// The peer.
    Peer,
}

/// Why a peer could not be reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Neither the membership nor a greeting named an address.
    #[error("the address of node {0} is not known")]
    NoAddress(NodeId),
    /// This node is sealed.
    #[error("cannot connect to {address}: no raft TLS keyring is loaded")]
    NoKeyring {
        /// Where.
        address: String,
    },
    /// The name does not resolve.
    #[error("failed to resolve {address}")]
    Resolve {
        /// The name.
        address: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Nobody accepts connections there.
    #[error("failed to connect to {address}")]
    Connect {
        /// Where.
        address: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Whoever is there does not hold the cluster's keys, or refused this
    /// node's.
    #[error("TLS handshake with {address} failed")]
    Tls {
        /// Where.
        address: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// One side refused the other.
    #[error("peer handshake with {address} failed")]
    Greeting {
        /// Where.
        address: String,
        /// Why.
        #[source]
        source: GreetingError,
    },
    /// It took too long.
    #[error("{stage} {address}: timed out after {limit:?}")]
    TimedOut {
        /// What was being waited for.
        stage: &'static str,
        /// Where.
        address: String,
        /// How long.
        limit: Duration,
    },
}

impl DialError {
    /// What the peer, or this node, gave as a reason to refuse, and which of
    /// them did.
    #[must_use]
    pub fn goodbye(&self) -> Option<(&Goodbye, Refuser)> {
        let Self::Greeting { source, .. } = self else {
            return None;
        };
        match source {
            GreetingError::RefusedByPeer(goodbye) => Some((goodbye, Refuser::Peer)),
            GreetingError::Refused { goodbye, .. } => Some((goodbye, Refuser::This)),
            _ => None,
        }
    }
}

impl Shared {
    /// Calls `peer` at each address known, until one answers as that peer.
    pub(super) async fn dial(
        &self,
        peer: NodeId,
        service: Service,
    ) -> Result<(PeerStream, Hello), DialError> {
        let mut last = DialError::NoAddress(peer);
        let candidates = self.book.load().candidates(peer);
        for address in candidates {
            match self.dial_checked(peer, service, &address).await {
                Ok(connected) => return Ok(connected),
                Err(error) => {
                    if inquiry::is_about_keys(&error) {
                        self.keyring_doubt.notify_one();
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

    /// A raft connection that reaches the wrong member replaces this node's working
    /// connection to that member. After one such mistake, a forwarding connection
    /// first checks which node is at the address.
    async fn dial_checked(
        &self,
        id: NodeId,
        service: Service,
        address: &str,
    ) -> Result<(PeerStream, Hello), DialError> {
        let peer = self.peers.load().get(&id).cloned();
        if service == Service::Raft && peer.as_ref().is_some_and(|it| it.status().was_misdirected) {
            self.dial_at(Some(id), Service::Forward, address).await?;
        }
        let dialled = self.dial_at(Some(id), service, address).await;
        if let (Some(peer), Err(error)) = (peer, &dialled)
            && let Some((Goodbye::WrongNode { .. }, _)) = error.goodbye()
        {
            peer.status().was_misdirected = true;
        }
        dialled
    }

    /// Connects to `address`, expecting `peer` there, or any member if `None`.
    pub(super) async fn dial_at(
        &self,
        peer: Option<NodeId>,
        service: Service,
        address: &str,
    ) -> Result<(PeerStream, Hello), DialError> {
        let timing = &self.options.timing;
        let timed_out = |stage: &'static str, limit: Duration| DialError::TimedOut {
            stage,
            address: address.to_owned(),
            limit,
        };
        let before = self.options.witness.picture();
        let loaded = self.tls.loaded().ok_or_else(|| DialError::NoKeyring {
            address: address.to_owned(),
        })?;
        let tcp = timeout(timing.connect, connect(address))
            .await
            .map_err(|_| timed_out("connect to", timing.connect))??;

        let connector = TlsConnector::from(loaded.client(service));
        let handshake = async {
            let stream = connector
                .connect(loaded.server_name.clone(), tcp)
                .await
                .map_err(|source| DialError::Tls {
                    address: address.to_owned(),
                    source,
                })?;
            let offered = stream.get_ref().1.alpn_protocol();
            if offered.and_then(Service::of_alpn) != Some(service) {
                return Err(DialError::Tls {
                    address: address.to_owned(),
                    source: io::Error::other("the peer does not offer this service"),
                });
            }
            let mut stream = PeerStream::Client(stream);
            let hello = self
                .greet_called(&mut stream, peer, &before)
                .await
                .map_err(|source| DialError::Greeting {
                    address: address.to_owned(),
                    source,
                })?;
            Ok((stream, hello))
        };
        timeout(timing.handshake, handshake)
            .await
            .map_err(|_| timed_out("handshake with", timing.handshake))?
    }

    /// The dialling side of the greeting.
    async fn greet_called(
        &self,
        stream: &mut PeerStream,
        peer: Option<NodeId>,
        before: &Picture,
    ) -> Result<Hello, GreetingError> {
        hello::send_hello(stream, &self.own_hello()).await?;
        let theirs = hello::receive_hello(stream).await?;
        self.names.note(theirs.node, &theirs.name);
        let verdict = if peer.is_none_or(|peer| peer == theirs.node) {
            self.meet_while_there(stream, before, &theirs).await?
        } else {
            Err(Goodbye::WrongNode { found: theirs.node })
        };
        self.settle(stream, theirs, verdict).await
    }

    /// The accepting side of the greeting. `before` was taken when the caller
    /// came.
    pub(super) async fn greet_caller(
        &self,
        stream: &mut PeerStream,
        service: Service,
        before: &Picture,
    ) -> Result<Hello, GreetingError> {
        let theirs = hello::receive_hello(stream).await?;
        self.names.note(theirs.node, &theirs.name);
        let verdict = match self.meet_while_there(stream, before, &theirs).await? {
            Ok(()) => self.handler.accept(&theirs, service),
            refused => refused,
        };
        if let Err(goodbye) = &verdict {
            self.handler.refused(theirs.node, goodbye, Refuser::This);
        }
        let theirs = self.settle(stream, theirs, verdict).await?;
        hello::send_hello(stream, &self.own_hello()).await?;
        Ok(theirs)
    }

    /// Judges the other, which says nothing meanwhile. Should it go away before
    /// the verdict, it was never met: a copy that another peer has refused must
    /// not take the place of its original here.
    async fn meet_while_there(
        &self,
        stream: &mut PeerStream,
        before: &Picture,
        theirs: &Hello,
    ) -> Result<Result<(), Goodbye>, GreetingError> {
        let mut byte = [0];
        tokio::select! {
            // Only a verdict that takes its time is interrupted.
            biased;
            verdict = self.meet(before, theirs) => Ok(verdict),
            read = stream.read(&mut byte) => Err(GreetingError::Frame(match read {
                Ok(_) => FrameError::Closed,
                Err(error) => FrameError::Io(error),
            })),
        }
    }

    async fn settle(
        &self,
        stream: &mut PeerStream,
        theirs: Hello,
        verdict: Result<(), Goodbye>,
    ) -> Result<Hello, GreetingError> {
        match verdict {
            Ok(()) => Ok(theirs),
            Err(goodbye) => {
                hello::send_goodbye(stream, &goodbye).await;
                Err(GreetingError::Refused {
                    name: Printable::new(&theirs.name),
                    goodbye,
                })
            }
        }
    }
}

/// Resolves anew for every call (a peer may have moved) and tries each address.
pub(super) async fn connect(address: &str) -> Result<TcpStream, DialError> {
    let resolve_error = |source| DialError::Resolve {
        address: address.to_owned(),
        source,
    };
    let resolved: Vec<SocketAddr> = tokio::net::lookup_host(address)
        .await
        .map_err(resolve_error)?
        .collect();
    let mut last = resolve_error(io::Error::other("the name has no addresses"));
    for socket_address in resolved {
        let connected = TcpStream::connect(socket_address).await;
        match connected.and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp)) {
            Ok(tcp) => return Ok(tcp),
            Err(source) => {
                last = DialError::Connect {
                    address: format!("{address} ({socket_address})"),
                    source,
                };
            }
        }
    }
    Err(last)
}

/// Who called.
pub(super) enum Caller {
    /// A holder of the cluster's keys, and what it wants.
    Peer(PeerStream, Service),
    /// Somebody who asks for the keyring, which is the one given here.
    Inquirer(server::TlsStream<TcpStream>, Arc<LoadedKeyring>),
    /// A DR secondary with a pinned certificate.
    Secondary(PeerStream, Arc<dyn link::Acceptor>),
}

/// Serves the TLS side of an accepted connection.
pub(super) async fn accept_tls(shared: &Shared, tcp: TcpStream) -> io::Result<Caller> {
    tcp.set_nodelay(true)?;
    let loaded = shared
        .tls
        .loaded()
        .ok_or_else(|| io::Error::other("no raft TLS keyring is loaded"))?;
    let begun = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp).await?;
    let offers = |wanted: &[u8]| {
        begun
            .client_hello()
            .alpn()
            .is_some_and(|mut names| names.any(|name| name == wanted))
    };
    let (asks, replicates) = (offers(inquiry::ALPN), offers(link::ALPN));
    if replicates {
        let refusal = || io::Error::other("this cluster is not a DR primary");
        let acceptor = shared.handler.link_acceptor().ok_or_else(refusal)?;
        let trust = acceptor.trust().await.ok_or_else(refusal)?;
        return Ok(Caller::Secondary(trust.accept(begun).await?, acceptor));
    }
    if asks {
        let stream = begun
            .into_stream(Arc::clone(&loaded.inquiry.server))
            .await?;
        return Ok(Caller::Inquirer(stream, loaded));
    }
    let accepted = begun.into_stream(Arc::clone(&loaded.server)).await;
    let stream = accepted.inspect_err(|error| {
        if inquiry::names_keys(error) {
            shared.keyring_doubt.notify_one();
        }
    })?;
    let service = stream
        .get_ref()
        .1
        .alpn_protocol()
        .and_then(Service::of_alpn)
        .ok_or_else(|| io::Error::other("the handshake negotiated no service (ALPN)"))?;
    Ok(Caller::Peer(PeerStream::Server(stream), service))
}

/// The certificate that the other side showed.
pub(super) fn certificate_of(stream: &PeerStream) -> Vec<u8> {
    let shown = stream.get_ref().1.peer_certificates();
    let first = shown.and_then(<[_]>::first);
    first
        .map(|certificate| certificate.to_vec())
        .unwrap_or_default()
}

/// Whether a peer that forwards requests vouches for what their headers say
/// between nodes: an older program passes on what a client wrote there.
#[must_use]
pub fn vouches_for_words(stream: &PeerStream) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(VOUCHING)
}
