//! Listeners: accept, TLS, HTTP/1.1 or HTTP/2 by what TLS agreed on, limits,
//! and an end that lets requests finish.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::body::received;
use super::entrance::Entrance;
use super::metrics::MetricsAccess;
use super::options::{ListenerOptions, Peer};
use super::patience::{Activity, Impatient, Patience};
use super::repeats::{drop_repeats, is_subscription};
use super::request::Arrival;
use super::slots::{SLOT, Slot, Slots};
use super::tls::ReloadableTls;
use super::unix::SocketFile;

/// Bounds of one listener.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The largest body, in bytes; snapshots are exempt.
    pub body_bytes_max: usize,
    /// A request's head must arrive within this; TLS handshakes too.
    pub head_time_max: Duration,
    /// A whole body must arrive within this; of a snapshot each piece.
    pub body_time_max: Duration,
    /// A connection may be idle for this long.
    pub idle_time_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            body_bytes_max: 32 << 20,
            head_time_max: Duration::from_secs(10),
            body_time_max: Duration::from_secs(30),
            idle_time_max: Duration::from_secs(300),
        }
    }
}

/// A bound address and how to talk on it.
pub struct Listener {
    socket: Socket,
    options: ListenerOptions,
    tls: Option<Arc<ReloadableTls>>,
    limits: Limits,
    may_generate_root: bool,
    metrics: MetricsAccess,
    slots: Slots,
}

enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener, SocketFile),
}

enum Accepted {
    Tcp(TcpStream, IpAddr),
    Unix(UnixStream),
}

impl Listener {
    /// Binds.
    ///
    /// # Errors
    /// The address is taken, or not of this machine.
    pub async fn bind(
        address: SocketAddr,
        tls: Option<Arc<ReloadableTls>>,
        limits: Limits,
    ) -> std::io::Result<Self> {
        let tcp = TcpListener::bind(address).await?;
        Ok(Self::over(Socket::Tcp(tcp), tls, limits))
    }

    /// Binds a Unix socket, which serves plain HTTP.
    pub(crate) async fn bind_unix(file: SocketFile, limits: Limits) -> std::io::Result<Self> {
        Ok(Self::over(
            Socket::Unix(file.bind().await?, file),
            None,
            limits,
        ))
    }

    fn over(socket: Socket, tls: Option<Arc<ReloadableTls>>, limits: Limits) -> Self {
        Self {
            socket,
            options: ListenerOptions::default(),
            tls,
            limits,
            may_generate_root: false,
            metrics: MetricsAccess::default(),
            slots: Slots::new(Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)), 1),
        }
    }

    pub(crate) fn with_options(self, options: ListenerOptions) -> Self {
        Self { options, ..self }
    }

    /// How many connections there may be at a time; others wait. Listeners may
    /// share it: the log needs files, and must never find none left.
    #[must_use]
    pub fn with_slots(self, slots: Arc<Semaphore>) -> Self {
        let slots = Slots::new(slots, 1);
        Self { slots, ..self }
    }

    /// As [`Self::with_slots`], with a permit for each file descriptor. A connection takes two,
    /// because a standby needs another for each request that it forwards.
    pub(crate) fn with_descriptors(self, descriptors: Arc<Semaphore>) -> Self {
        let slots = Slots::new(descriptors, 2);
        Self { slots, ..self }
    }

    /// Whether no token is needed to make a root token of enough key shares.
    #[must_use]
    pub fn with_open_root_generation(self, is_open: bool) -> Self {
        Self {
            may_generate_root: is_open,
            ..self
        }
    }

    /// Who is given metrics there.
    #[must_use]
    pub fn with_metrics(self, metrics: MetricsAccess) -> Self {
        Self { metrics, ..self }
    }

    /// Where it listens.
    ///
    /// # Errors
    /// Of the system.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        match &self.socket {
            Socket::Tcp(tcp) => tcp.local_addr(),
            Socket::Unix(..) => Err(std::io::ErrorKind::Unsupported.into()),
        }
    }
}

/// Serves until `stop`, then finishes the requests that have begun, for at
/// most `drain_time_max`.
pub async fn serve(
    listener: Listener,
    entrance: Arc<Entrance>,
    stop: CancellationToken,
    drain_time_max: Duration,
) {
    let connections = TaskTracker::new();
    let endpoint = Arc::new(Endpoint {
        entrance,
        options: Arc::new(listener.options),
        tls: listener.tls,
        limits: listener.limits,
        may_generate_root: listener.may_generate_root,
        metrics: listener.metrics,
        stop: stop.clone(),
    });
    let mut slots = listener.slots;
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = accept(&listener.socket, &mut slots) => accepted,
        };
        match accepted {
            Ok((stream, slot)) => {
                // Boxed, because spawning copies a future several times.
                connections.spawn(Box::pin(Arc::clone(&endpoint).connection(stream, slot)));
            }
            Err(error) => {
                // Out of descriptors, most likely: accepting at once again
                // would only burn the processor.
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    if let Socket::Unix(_, file) = &listener.socket
        && let Err(error) = std::fs::remove_file(&file.path)
    {
        tracing::warn!(%error, "failed to remove the socket file");
    }
    drop(listener.socket);
    connections.close();
    if tokio::time::timeout(drain_time_max, connections.wait())
        .await
        .is_err()
    {
        tracing::warn!(
            connections = connections.len(),
            "closing connections that are still open"
        );
    }
}

/// The next connection, once there may be another.
async fn accept(socket: &Socket, slots: &mut Slots) -> std::io::Result<(Accepted, Arc<Slot>)> {
    let slot = slots.acquire().await?;
    let stream = match socket {
        Socket::Tcp(tcp) => {
            let (stream, peer) = tcp.accept().await?;
            Accepted::Tcp(stream, peer.ip().to_canonical())
        }
        Socket::Unix(unix, _) => Accepted::Unix(unix.accept().await?.0),
    };
    Ok((stream, slot))
}

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const HEADERS_MAX: usize = 200;
const HEADER_LIST_BYTES_MAX: u32 = 256 << 10;
const STREAMS_MAX: u32 = 250;
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Until a client takes more of an answer. A system asks for more only when a good
/// part of what it holds, up to megabytes, is gone: slow is not silent.
const WRITE_TIME_MAX: Duration = Duration::from_secs(600);

struct Endpoint {
    options: Arc<ListenerOptions>,
    entrance: Arc<Entrance>,
    tls: Option<Arc<ReloadableTls>>,
    limits: Limits,
    may_generate_root: bool,
    metrics: MetricsAccess,
    stop: CancellationToken,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Http1,
    Http2,
}

impl Endpoint {
    async fn connection(self: Arc<Self>, accepted: Accepted, slot: Arc<Slot>) {
        let (mut stream, peer) = match accepted {
            Accepted::Tcp(stream, peer) => (stream, peer),
            Accepted::Unix(stream) => return self.secure(Box::new(stream), None, true, slot).await,
        };
        // Replies are small and whole: waiting to fill packets only delays.
        let _ = stream.set_nodelay(true);
        let Some(proxy) = &self.options.proxy_protocol else {
            return self
                .secure(Box::new(stream), Some(peer), peer.is_loopback(), slot)
                .await;
        };
        let header = proxy.accept(&mut stream, Some(peer));
        match tokio::time::timeout(self.limits.head_time_max, header).await {
            Err(_) => tracing::debug!(%peer, "PROXY header timed out"),
            Ok(Err(error)) => tracing::debug!(%peer, %error, "PROXY connection rejected"),
            Ok(Ok((client, unused))) => {
                let (reader, writer) = stream.into_split();
                let stream = tokio::io::join(std::io::Cursor::new(unused).chain(reader), writer);
                self.secure(Box::new(stream), client, false, slot).await;
            }
        }
    }

    /// Adds TLS if configured. `is_local`: the connection began on this machine.
    async fn secure(
        &self,
        stream: Box<dyn super::forward::Stream>,
        address: Option<IpAddr>,
        is_local: bool,
        slot: Arc<Slot>,
    ) {
        let mut peer = Peer {
            address,
            chain: None,
        };
        let Some(tls) = &self.tls else {
            let is_private = is_local && self.options.forwarded_for.is_none();
            return self
                .serve(stream, Protocol::Http1, peer, is_private, slot)
                .await;
        };
        let acceptor = tokio_rustls::TlsAcceptor::from(tls.current());
        let handshake = tokio::time::timeout(self.limits.head_time_max, acceptor.accept(stream));
        match handshake.await {
            Err(_) => tracing::debug!("TLS handshake timed out"),
            Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
            Ok(Ok(stream)) => {
                let protocol = match stream.get_ref().1.alpn_protocol() {
                    Some(b"h2") => Protocol::Http2,
                    _ => Protocol::Http1,
                };
                peer.chain = tls.client_chain(stream.get_ref().1);
                self.serve(stream, protocol, peer, true, slot).await;
            }
        }
    }

    async fn serve<S>(
        &self,
        stream: S,
        protocol: Protocol,
        peer: Peer,
        is_private: bool,
        slot: Arc<Slot>,
    ) where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let activity = Arc::new(Activity::default());
        let stream = Impatient::new(stream, Arc::clone(&activity), self.patience(protocol));
        let arrival = Arc::new(Arrival {
            forwarded: false,
            is_vouched_for: false,
            is_private,
            may_generate_root: self.may_generate_root,
            metrics: self.metrics,
            body_bytes_max: self.limits.body_bytes_max,
            body_time_max: self.limits.body_time_max,
        });
        let service = service_fn(|mut request: Request<Incoming>| {
            let (options, entrance) = (Arc::clone(&self.options), Arc::clone(&self.entrance));
            let (arrival, peer, slot) = (Arc::clone(&arrival), peer.clone(), Arc::clone(&slot));
            let (upgrade, is_last) = (request.extensions_mut().remove(), is_subscription(&request));
            let in_flight = activity.begin();
            let request = received(request, activity.begin());
            async move {
                let served = pin!(options.serve(&entrance, request, &arrival, peer));
                let mut reply = SLOT.scope(Arc::clone(&slot), served).await;
                if protocol == Protocol::Http1 {
                    slot.hand_over(&mut reply, upgrade, is_last);
                }
                // The guard lives as long as the reply's body.
                let reply: Response<_> = reply.map(|body| Guarded { body, in_flight });
                Ok::<_, Infallible>(reply)
            }
        });
        let connection = match protocol {
            Protocol::Http1 => {
                let head = self
                    .stop
                    .run_until_cancelled(Box::pin(drop_repeats(stream)));
                let Some(Ok(stream)) = head.await else { return };
                let connection = http1::Builder::new()
                    .max_headers(HEADERS_MAX)
                    .serve_connection(TokioIo::new(stream), service);
                self.run(connection.with_upgrades(), |it| it.graceful_shutdown())
            }
            Protocol::Http2 => {
                let connection = http2_builder().serve_connection(TokioIo::new(stream), service);
                self.run(connection, |it| it.graceful_shutdown())
            }
        };
        if let Err(error) = connection.await {
            tracing::debug!(%error, "connection ended");
        }
        // A WebSocket is never idle, however long its client is silent.
        let _in_flight = activity.begin();
        slot.serve_upgrade().await;
    }

    fn patience(&self, protocol: Protocol) -> Patience {
        let head = match protocol {
            Protocol::Http1 => self.limits.head_time_max,
            // HTTP/2 interleaves heads with other frames; a head alone
            // cannot be timed, an unused connection can.
            Protocol::Http2 => self.limits.idle_time_max,
        };
        Patience {
            idle: self.limits.idle_time_max,
            head,
            write: self.options.write_time_max.unwrap_or(WRITE_TIME_MAX),
        }
    }

    /// Runs a connection to its end, and calls `shut_down` when the listener stops.
    fn run<'a, C>(&'a self, connection: C, shut_down: fn(Pin<&mut C>)) -> BoxFuture<'a, C::Output>
    where
        C: Future<Output = hyper::Result<()>> + Send + 'a,
    {
        let mut connection = Box::pin(connection);
        Box::pin(async move {
            tokio::select! {
                ended = connection.as_mut() => ended,
                () = self.stop.cancelled() => {
                    shut_down(connection.as_mut());
                    connection.await
                }
            }
        })
    }
}

fn http2_builder() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX);
    builder
}

use guarded::Guarded;

mod guarded {
    //! A reply body that keeps its connection busy until it is sent.

    use std::pin::Pin;
    use std::task::{Context, Poll};

    use bytes::Bytes;
    use hyper::body::{Body as HttpBody, Frame, SizeHint};

    use crate::http::body::{Body, BodyError};
    use crate::http::patience::InFlight;

    pub(super) struct Guarded {
        pub(super) body: Body,
        #[allow(dead_code, reason = "held for its drop")]
        pub(super) in_flight: InFlight,
    }

    impl HttpBody for Guarded {
        type Data = Bytes;
        type Error = BodyError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
            Pin::new(&mut self.body).poll_frame(context)
        }

        fn is_end_stream(&self) -> bool {
            self.body.is_end_stream()
        }

        fn size_hint(&self) -> SizeHint {
            self.body.size_hint()
        }
    }
}

#[cfg(test)]
mod tests;
