//! Accepts connections on the cluster port, and hands each to its service.
//!
//! An unauthenticated client gets no further than TLS. The numbers of handshakes and connections
//! are bounded, and so is the duration of a handshake.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

use super::credentials::is_mismatch;
use super::frame::FrameError;
use super::handler::ForeignClient;
use super::hello::{Goodbye, Hello, send_goodbye};
use super::limits::{Handshake, Limits};
use super::service::{PeerStream, Service, certificate_of, service_of};
use super::shared::Shared;
use super::{handshake, incoming, members, snapshot_receive};

/// How long to wait when the system has no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Forwarded requests may finish after their connection's key is retired; followers open another
/// connection for new ones. The key alone authorizes no request that a client could not make.
const FORWARD_GRACE: Duration = Duration::from_secs(3600);

const TOO_MANY: &str = "too many handshakes in progress; dropped the oldest";

/// The port can be bound again immediately after a stop.
pub(super) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    const BACKLOG: u32 = 1024;
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

pub(super) async fn serve(shared: Arc<Shared>, limits: Arc<Limits>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((tcp, _)) => {
                let slot = limits.unauthenticated.begin();
                let task = admit(Arc::clone(&shared), Arc::clone(&limits), tcp, slot);
                shared.tasks.spawn(task);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection on the cluster port");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn admit(shared: Arc<Shared>, limits: Arc<Limits>, tcp: TcpStream, slot: Handshake) {
    let from = tcp.peer_addr().map(|address| address.to_string());
    let from = from.unwrap_or_else(|_| "unknown".to_owned());
    let (before, evicted) = (shared.settings.witness.baseline(), slot.evicted.clone());
    let handshakes = async {
        let (mut stream, service) = match accept_tls(&shared, tcp, &from).await {
            Ok(Some(peer)) => peer,
            Err(error) if !is_disconnect(&error) => return Err(error.to_string()),
            _ => return Ok(None),
        };
        // From here on, only another authenticated client can evict this one.
        let authenticated = limits.authenticated.begin();
        drop(slot);
        let hello = tokio::select! {
            () = authenticated.evicted.cancelled() => return Err(TOO_MANY.to_owned()),
            hello = handshake::respond(&shared, &mut stream, service, &before) => hello,
        };
        match hello {
            Ok(hello) => Ok(Some((stream, service, hello))),
            Err(error) if is_disconnect(&error) => Ok(None),
            Err(error) => Err(chain(&error)),
        }
    };
    let outcome = tokio::select! {
        () = shared.stop.cancelled() => return,
        () = evicted.cancelled() => Ok(Err(TOO_MANY.to_owned())),
        outcome = timeout(shared.settings.timing.handshake, handshakes) => outcome,
    };
    match outcome.unwrap_or_else(|_| Err("handshake timed out".to_owned())) {
        Ok(Some((mut stream, service, hello))) => {
            let Ok(_permit) = limits.connections.try_acquire() else {
                let reason = "too many connections".to_owned();
                return send_goodbye(&mut stream, &Goodbye::Unavailable { reason }).await;
            };
            serve_peer(&shared, stream, service, hello).await;
        }
        Err(reason) if limits.log.allows(Instant::now()) => {
            let reason = shared.names.applied_to(&reason);
            tracing::info!(%from, %reason, "connection on the cluster port refused");
        }
        _ => {}
    }
}

/// Returns `None` if the application has taken the connection.
async fn accept_tls(
    shared: &Shared,
    tcp: TcpStream,
    from: &str,
) -> io::Result<Option<(PeerStream, Service)>> {
    let refusal = |reason| tls_failure(io::Error::other(reason));
    tcp.set_nodelay(true).map_err(tls_failure)?;
    let configs = shared.credentials.current();
    let configs = configs.ok_or_else(|| refusal("no TLS credentials are loaded"))?;
    let tls = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp);
    let tls = tls.await.map_err(tls_failure)?;
    let offered = || tls.client_hello().alpn().into_iter().flatten();
    let mut foreign = shared.services.foreign_protocols().iter();
    if let Some(protocol) = foreign.find(|it| offered().any(|name| name == **it)) {
        let client = ForeignClient {
            protocol,
            tls,
            address: from.to_owned(),
            cluster: shared.roster.cluster(),
        };
        if let Some(session) = shared.services.accept_foreign(client).await? {
            shared.spawn(session);
        }
        return Ok(None);
    }
    let accepted = tls.into_stream(Arc::clone(&configs.server)).await;
    if accepted.as_ref().is_err_and(is_mismatch) {
        shared.roster.tls_mismatch.notify_one();
    }
    let stream = PeerStream::Server(accepted.map_err(tls_failure)?);
    match service_of(&stream) {
        Some(service) => Ok(Some((stream, service))),
        None => Err(refusal("the handshake negotiated no service (ALPN)")),
    }
}

async fn serve_peer(shared: &Arc<Shared>, stream: PeerStream, service: Service, hello: Hello) {
    // A Raft connection records the address once it is registered.
    if service != Service::Raft {
        members::learn_from(shared, &hello);
    }
    let certificate = certificate_of(&stream);
    let retired = shared.credentials.until(|it| it.is_retired(&certificate));
    match service {
        Service::Raft => incoming::receive(shared, stream, &hello, retired).await,
        Service::Snapshot => snapshot_receive::receive(shared, stream, &hello).await,
        Service::Forward => tokio::select! {
            () = shared.stop.cancelled() => {}
            () = shared.services.forward(hello, stream) => {}
            () = async { retired.await; sleep(FORWARD_GRACE).await } => {}
        },
    }
}

/// Attributes an error to the TLS handshake, and keeps its kind.
pub fn tls_failure(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("TLS handshake: {error}"))
}

/// Whether the client closed the connection, as a stopping peer or a TCP health check does.
/// This node refused nothing then.
fn is_disconnect(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let kind = error.downcast_ref().map(io::Error::kind);
    matches!(kind, Some(UnexpectedEof | ConnectionReset | BrokenPipe))
        || matches!(error.downcast_ref(), Some(FrameError::Closed))
        || error.source().is_some_and(is_disconnect)
}
