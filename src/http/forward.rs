//! Requests handed from a standby to the active node: HTTP/2 over the
//! mutually authenticated cluster connection that `dial` gives.
//!
//! A request is forwarded once: the receiving node marks it and never passes
//! it on. What matters to the sender is whether a request that failed was
//! certainly not executed; only then may it be tried again elsewhere.

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_server::vault::{ClientChain, client_chain, with_client};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, HOST, HeaderMap, HeaderName, TE, TRAILER,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::body::Body;
use super::errors::{self, Spelling};
use super::request::{Arrival, WORDS};
use super::router::{Router, not_done};
use super::watched::{Watched, Watcher};
use crate::physical::BoxFuture;
use crate::vault::{VaultError, client_address};

/// Set by the forwarding node: the client's IP address or `-`, and then its certificates in base64.
/// They share one header because every release from `AUTHORITY` on removes it from a client's request.
const CLIENT_ADDRESS: &str = "x-holdfast-client-address";
/// The authority of requests from nodes that set [`CLIENT_ADDRESS`] themselves.
/// Older nodes pass that header on from the client, but always send the authority
/// `active`, which a client cannot change.
const AUTHORITY: &str = "v2.active";

/// Why a request got no answer from the active node.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// Certainly not executed: it never left.
    #[error("failed to forward to the active node: {reason}")]
    NotSent {
        /// What was missing.
        reason: String,
    },
    /// Perhaps executed: the connection was lost after it left.
    #[error("forward to the active node: connection lost, outcome unknown: {reason}")]
    Lost {
        /// What happened.
        reason: String,
    },
}

/// Hands requests to the active node.
pub trait Forwarder: Send + Sync + 'static {
    /// Connects, if that is needed, so that a request whose body cannot be
    /// sent twice is begun only when there is somebody to take it.
    ///
    /// # Errors
    /// `NotSent`.
    fn connect(&self) -> BoxFuture<'_, Result<(), ForwardError>>;

    /// Sends one request; returns when the head of the reply is there.
    ///
    /// # Errors
    /// See [`ForwardError`].
    fn forward(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, ForwardError>>;
}

/// An authenticated byte stream to another node.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// Where the active node is and how to reach it.
pub trait Dial: Send + Sync + 'static {
    /// Names the active node; another name means another connection. `None`:
    /// nobody, or this node itself.
    fn active(&self) -> Option<String>;

    /// Connects to it.
    fn dial(&self) -> BoxFuture<'_, std::io::Result<Box<dyn Stream>>>;
}

/// Keeps one connection to the active node.
pub struct Client<D> {
    dial: D,
    connection: Mutex<Option<Connection>>,
}

#[derive(Clone)]
struct Connection {
    active: Arc<str>,
    sender: SendRequest<Body>,
    watcher: Watcher,
}

const DIAL_TIME_MAX: Duration = Duration::from_secs(2);
/// A silent peer is given up after the sum of these two.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIME_MAX: Duration = Duration::from_secs(28);
/// After this time it gets no new request, and is given up once it is no longer the active node.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const CLOSING_TIME_MAX: Duration = Duration::from_secs(5);
/// What is on its way for one request.
const WINDOW_BYTES: u32 = 1 << 20;
/// And for all of them: who does not read an answer must not hold up the others'.
const WINDOWS_BYTES: u32 = 128 * WINDOW_BYTES;
const STREAMS_MAX: u32 = 4096;
/// What a listener accepts, and a certificate chain.
const HEADER_LIST_BYTES_MAX: u32 = 512 << 10;

impl<D: Dial> Client<D> {
    /// Connects on first use.
    pub fn new(dial: D) -> Self {
        Self {
            dial,
            connection: Mutex::new(None),
        }
    }

    async fn connection(&self) -> Result<Connection, ForwardError> {
        let not_sent = |reason: String| ForwardError::NotSent { reason };
        let active = self
            .dial
            .active()
            .ok_or_else(|| not_sent("no active node is known".into()))?;
        let mut connection = self.connection.lock().await;
        if let Some(present) = connection.as_ref()
            && *present.active == *active
            && !present.sender.is_closed()
            && present.watcher.silence() < SILENCE_MAX
        {
            return Ok(present.clone());
        }
        *connection = None;
        let stream = tokio::time::timeout(DIAL_TIME_MAX, self.dial.dial())
            .await
            .map_err(|_| not_sent("the connection attempt timed out".into()))?
            .map_err(|error| not_sent(error.to_string()))?;
        let (stream, watcher) = Watched::new(stream);
        let (sender, driver) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIME_MAX)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOWS_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| not_sent(format!("HTTP/2 handshake failed: {error}")))?;
        tokio::spawn(async move {
            if let Err(error) = driver.await {
                tracing::debug!(%error, "forwarding connection ended");
            }
        });
        let made = Connection {
            active: active.into(),
            sender,
            watcher,
        };
        Ok(connection.insert(made).clone())
    }

    /// Waits until a node is both silent and deposed. One that still leads is only busy, and giving
    /// up would leave the outcome of its requests unknown.
    async fn await_loss(&self, node: &str, watcher: &Watcher) {
        while watcher.silence() < SILENCE_MAX || self.dial.active().as_deref() == Some(node) {
            let left = SILENCE_MAX.saturating_sub(watcher.silence());
            tokio::time::sleep(left.max(SILENCE_MAX / 20)).await;
        }
    }
}

impl<D: Dial> Forwarder for Client<D> {
    fn connect(&self) -> BoxFuture<'_, Result<(), ForwardError>> {
        Box::pin(async move { self.connection().await.map(drop) })
    }

    fn forward(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, ForwardError>> {
        Box::pin(async move {
            let Connection {
                active,
                mut sender,
                watcher,
            } = self.connection().await?;
            sender
                .ready()
                .await
                .map_err(|error| ForwardError::NotSent {
                    reason: error.to_string(),
                })?;
            let sent = tokio::select! {
                biased;
                sent = sender.try_send_request(request) => sent,
                () = self.await_loss(&active, &watcher) => {
                    let reason = "the node is silent, and no longer active".to_owned();
                    return Err(ForwardError::Lost { reason });
                }
            };
            match sent {
                Ok(response) => Ok(received(response)),
                Err(mut error) => {
                    let returned = error.take_message().is_some();
                    let error = error.into_error();
                    let reason = error.to_string();
                    Err(if returned || is_unprocessed(&error) {
                        ForwardError::NotSent { reason }
                    } else {
                        ForwardError::Lost { reason }
                    })
                }
            }
        })
    }
}

/// Whether a closing peer has said that it never began the request (RFC 9113, section 8.7).
fn is_unprocessed(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|it| it.downcast_ref::<h2::Error>());
    cause.is_some_and(|it| {
        it.is_go_away() && it.is_remote() && it.reason() == Some(h2::Reason::NO_ERROR)
    })
}

fn received(response: Response<Incoming>) -> Response<Body> {
    let (parts, body) = response.into_parts();
    let mut reply = Response::new(body.map_err(Into::into).boxed_unsync());
    *reply.status_mut() = parts.status;
    *reply.headers_mut() = end_to_end(&parts.headers);
    reply
}

/// The request as it travels: same method, path, query and headers, but for those
/// that are a node's own word.
///
/// # Errors
/// A path that is no URI, which a received path cannot be.
pub fn request(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    body: Body,
) -> Result<Request<Body>, hyper::http::Error> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let mut request = Request::builder()
        .method(method.clone())
        .uri(format!("https://{AUTHORITY}{path}"))
        .body(body)?;
    let mut headers = end_to_end(headers);
    for word in WORDS {
        headers.remove(word);
    }
    headers.remove(CLIENT_ADDRESS);
    // Only logins and renewals read them.
    let chain = client_chain().filter(|_| path.starts_with("/v1/auth/"));
    let address = client_address().map(|it| it.to_string());
    if let Some(address) = address.or_else(|| chain.as_ref().map(|_| "-".to_owned())) {
        headers.insert(CLIENT_ADDRESS, address.try_into()?);
    }
    for der in chain.iter().flat_map(|chain| chain.iter()) {
        headers.append(CLIENT_ADDRESS, STANDARD.encode(der).try_into()?);
    }
    *request.headers_mut() = headers;
    Ok(request)
}

/// The client's address, unless the client could have supplied it.
fn original_client<B>(request: &Request<B>) -> Option<IpAddr> {
    if request.uri().host() != Some(AUTHORITY) {
        return None;
    }
    let address = request.headers().get(CLIENT_ADDRESS)?;
    address.to_str().ok()?.parse().ok()
}

/// The client's certificates, unless the client could have supplied them.
fn original_chain<B>(request: &Request<B>) -> Option<ClientChain> {
    let mut values = request
        .headers()
        .get_all(CLIENT_ADDRESS)
        .iter()
        .skip(1)
        .peekable();
    values
        .peek()
        .filter(|_| request.uri().host() == Some(AUTHORITY))?;
    values.map(|value| STANDARD.decode(value).ok()).collect()
}

/// Headers without those that belong to one connection.
fn end_to_end(headers: &HeaderMap) -> HeaderMap {
    const HOP: [HeaderName; 8] = [
        CONNECTION,
        TRANSFER_ENCODING,
        TE,
        TRAILER,
        UPGRADE,
        HOST,
        EXPECT,
        CONTENT_LENGTH,
    ];
    let mut kept = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        let hop = HOP.contains(name) || matches!(name.as_str(), "keep-alive" | "proxy-connection");
        if !hop {
            kept.append(name.clone(), value.clone());
        }
    }
    kept
}

/// Answers what other nodes forward over `stream`, until they close it. If the caller gives up, as
/// when the node seals, the requests that have begun still get their responses.
pub async fn serve(stream: impl Stream, router: Arc<Router>, arrival: Arrival) {
    let (closing, connections) = (
        CancellationToken::new(),
        router.forwarded.connections.clone(),
    );
    let _close = closing.clone().drop_guard();
    let _ = connections
        .spawn(serve_until(stream, router, arrival, closing))
        .await;
}

/// Keeps `guard` until the body is sent.
fn holding(body: Body, guard: impl Send + 'static) -> Body {
    body.map_err(move |error| (error, &guard).0).boxed_unsync()
}

async fn serve_until(
    stream: impl Stream,
    router: Arc<Router>,
    arrival: Arrival,
    closing: CancellationToken,
) {
    let (arrival, gate) = (Arc::new(arrival), closing.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        let (router, arrival) = (Arc::clone(&router), Arc::clone(&arrival));
        let admitted = router.forwarded.admit().filter(|_| !gate.is_cancelled());
        async move {
            let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
            let (client, chain) = (original_client(&request), original_chain(&request));
            let reply = match admitted {
                Some(_) => with_client(client, chain, router.route(request, &arrival)).await,
                None => not_done(errors::reply(&VaultError::NoActiveNode, Spelling::Logical)),
            };
            Ok::<_, Infallible>(reply.map(|body| holding(body, admitted)))
        }
    });
    let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIME_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOWS_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let served = run_until(connection, closing, |it| it.graceful_shutdown()).await;
    if let Err(error) = served {
        tracing::debug!(%error, "forwarded requests ended");
    }
}

/// Runs a connection to its end, or until it has had time to close.
fn run_until<C>(
    connection: C,
    closing: CancellationToken,
    close: fn(Pin<&mut C>),
) -> BoxFuture<'static, C::Output>
where
    C: Future<Output = hyper::Result<()>> + Send + 'static,
{
    let mut connection = Box::pin(connection);
    Box::pin(async move {
        if let Some(ended) = closing.run_until_cancelled(connection.as_mut()).await {
            return ended;
        }
        close(connection.as_mut());
        let ended = tokio::time::timeout(CLOSING_TIME_MAX, connection);
        ended.await.unwrap_or(Ok(()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::body::empty;

    #[tokio::test]
    async fn client_cannot_choose_its_forwarded_address() {
        let claimed = Request::get("https://active/v1/kv/a").header(CLIENT_ADDRESS, "10.0.0.1");
        // An older standby forwards the request exactly like this.
        let claimed = claimed.body(()).unwrap();
        assert_eq!(original_client(&claimed), None);
        for address in [None, "192.0.2.7".parse().ok(), "2001:db8::1".parse().ok()] {
            let send = async { request(&Method::GET, claimed.uri(), claimed.headers(), empty()) };
            let sent = with_client(address, None, send).await.unwrap();
            assert_eq!(original_client(&sent), address);
        }
    }

    #[tokio::test]
    async fn client_cannot_choose_its_forwarded_certificates() {
        let claimed = Request::put("https://active/v1/auth/cert/login");
        let claimed = claimed
            .header(CLIENT_ADDRESS, "-")
            .header(CLIENT_ADDRESS, "AAAA");
        let claimed = claimed.body(()).unwrap();
        assert_eq!(original_chain(&claimed), None);
        for chain in [None, Some(ClientChain::from([vec![1], vec![2, 3]]))] {
            let send = async { request(&Method::PUT, claimed.uri(), claimed.headers(), empty()) };
            let sent = with_client(None, chain.clone(), send).await.unwrap();
            assert_eq!(original_chain(&sent), chain);
        }
    }
}
