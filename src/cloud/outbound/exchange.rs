//! Connects to a server and sends one request.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::header::{HOST, HeaderValue, USER_AGENT};
use http::{Request, Response, Uri};
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use super::proxy::Proxy;
use super::{BoxError, ClientError, Environment, Origin, Remote, Trust, body, tls};

/// Name resolution, TCP and TLS.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// How long one address is tried before the next is tried too (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// A whole exchange. Adding a server may wait for a commit.
const REQUEST_LIMIT: Duration = Duration::from_secs(30);

/// Sends one request, whose URI is a path, over a connection of its own; reads
/// at most `body_bytes_max` of the answer.
pub async fn exchange(
    remote: &Remote,
    request: Request<Bytes>,
    body_bytes_max: usize,
) -> Result<Response<Vec<u8>>, ClientError> {
    let response = send(remote, request.map(Full::new));
    receive(&remote.origin, response, body_bytes_max).await
}

/// Waits a bounded time for a whole response.
pub(super) async fn receive(
    origin: &Origin,
    response: impl Future<Output = Result<Response<Incoming>, ClientError>>,
    body_bytes_max: usize,
) -> Result<Response<Vec<u8>>, ClientError> {
    let exchange = async {
        let (head, body) = response.await?.into_parts();
        let bytes = body::read(body, body_bytes_max).await;
        let bytes = bytes.map_err(|source| ClientError::Body {
            origin: origin.clone(),
            source,
        })?;
        Ok(Response::from_parts(head, bytes))
    };
    timeout(REQUEST_LIMIT, exchange)
        .await
        .map_err(|_| ClientError::TimedOut {
            origin: origin.clone(),
            stage: "waiting for the response",
            limit: REQUEST_LIMIT,
        })?
}

/// A connection to a server, in TLS if its address says so.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connects to a server: name, TCP or proxy tunnel, TLS; within seconds.
///
/// # Errors
/// `Resolve`, `Connect`, `TlsSetup`, `Tls`, `TimedOut`.
pub async fn dial(remote: &Remote) -> Result<Box<dyn Stream>, ClientError> {
    let origin = &remote.origin;
    let connecting = async {
        let failed = |source| ClientError::Connect {
            origin: origin.clone(),
            source,
        };
        if let Some(path) = &remote.socket {
            return Ok(Box::new(UnixStream::connect(path).await.map_err(failed)?) as _);
        }
        // A proxy could read an unverified connection.
        let proxy = match remote.tls.trust {
            Trust::Unverified => None,
            _ => Proxy::select(origin, &Environment::of_process()).map_err(failed)?,
        };
        let stream = match proxy {
            Some(proxy) => proxy.tunnel(origin).await.map_err(failed)?,
            None => connect(origin).await?,
        };
        secure(remote, stream).await
    };
    timeout(CONNECT_LIMIT, connecting)
        .await
        .map_err(|_| ClientError::TimedOut {
            origin: origin.clone(),
            stage: "connecting",
            limit: CONNECT_LIMIT,
        })?
}

pub(super) async fn connect(origin: &Origin) -> Result<Box<dyn Stream>, ClientError> {
    let origin = origin.clone();
    match tokio::net::lookup_host((origin.host.clone(), origin.port)).await {
        Err(source) => Err(ClientError::Resolve { origin, source }),
        Ok(addresses) => match connect_any(addresses).await {
            Err(source) => Err(ClientError::Connect { origin, source }),
            Ok(tcp) => Ok(Box::new(tcp)),
        },
    }
}

/// Overlaps attempts, so an address that drops packets does not use up the timeout.
pub async fn connect_any(mut addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::new();
    let mut last = io::Error::other("the name has no addresses");
    loop {
        attempts.extend(addresses.next().map(TcpStream::connect));
        match timeout(ATTEMPT_DELAY, attempts.next()).await {
            Ok(Some(Ok(tcp))) => return Ok(tcp),
            Ok(Some(Err(error))) => last = error,
            Ok(None) => return Err(last),
            Err(_still_connecting) => {}
        }
    }
}

/// Performs the TLS handshake if the remote is `https`.
pub(super) async fn secure(
    remote: &Remote,
    stream: Box<dyn Stream>,
) -> Result<Box<dyn Stream>, ClientError> {
    if !remote.origin.secure {
        return Ok(stream);
    }
    let origin = || remote.origin.clone();
    let failed = |source| ClientError::Tls {
        origin: origin(),
        source,
    };
    let owned = remote.clone();
    let (config, name) = tokio::task::spawn_blocking(move || tls::configure(&owned))
        .await
        .map_err(|error| failed(error.into()))?
        .map_err(|source| ClientError::TlsSetup {
            origin: origin(),
            source,
        })?;
    let handshake = tokio_rustls::TlsConnector::from(config).connect(name, stream);
    Ok(Box::new(handshake.await.map_err(failed)?))
}

/// Sends a request to `remote`, using only the path and query of its URI, and
/// returns at the response head. The caller bounds the wait and the body.
pub async fn send<B>(
    remote: &Remote,
    request: Request<B>,
) -> Result<Response<Incoming>, ClientError>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    send_over(dial(remote).await?, &remote.origin, request).await
}

/// As [`send`], over a connection that the caller made.
pub async fn send_over<B>(
    stream: Box<dyn Stream>,
    origin: &Origin,
    mut request: Request<B>,
) -> Result<Response<Incoming>, ClientError>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    address_to(origin, &mut request)?;
    let response = send_verbatim(stream, request).await;
    let origin = origin.clone();
    response.map_err(|source| ClientError::Http { origin, source })
}

/// Sets the headers and the form of URI that a server expects.
pub(super) fn address_to<B>(origin: &Origin, request: &mut Request<B>) -> Result<(), ClientError> {
    let Ok(host) = HeaderValue::from_str(&origin.host_header()) else {
        let (origin, what) = (origin.clone(), "host of the request");
        return Err(ClientError::Shape { origin, what });
    };
    let agent = HeaderValue::from_static(concat!("holdfast/", env!("CARGO_PKG_VERSION")));
    request.headers_mut().entry(HOST).or_insert(host);
    request.headers_mut().entry(USER_AGENT).or_insert(agent);
    let path = request.uri().path_and_query().cloned();
    *request.uri_mut() = path.map(Uri::from).unwrap_or_default();
    Ok(())
}

pub(super) async fn send_verbatim<B>(
    stream: Box<dyn Stream>,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The task ends when the response is read or dropped.
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn addresses_that_refuse_or_drop_packets_do_not_hide_the_next() {
        let bound = || {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            socket
        };
        let (refusing, full, open) = (
            bound(),
            bound().listen(0).unwrap(),
            bound().listen(8).unwrap(),
        );
        let addresses =
            [refusing.local_addr(), full.local_addr(), open.local_addr()].map(Result::unwrap);
        // Linux drops SYNs while the accept queue is full.
        let _queued = tokio::net::TcpStream::connect(addresses[1]).await.unwrap();
        let tcp = super::connect_any(addresses.into_iter()).await.unwrap();
        assert_eq!(tcp.peer_addr().unwrap(), addresses[2]);
    }
}
