//! The open connections to outside services. A connection serves only requests with the same
//! address and TLS settings.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};

use super::exchange::address_to;
use super::{BoxError, ClientError, Remote, dial};

/// Short enough that a change of DNS or trust takes effect, and that no firewall has
/// dropped the connection silently.
const AGE_MAX: Duration = Duration::from_secs(60);
const CONNECTIONS_MAX: usize = 64;

struct Connection {
    remote: Remote,
    sender: SendRequest<UnsyncBoxBody<Bytes, BoxError>>,
    expires: Instant,
}

/// Sends a request that may be repeated, and returns at the response head.
pub(super) async fn send<B>(
    remote: &Remote,
    mut request: Request<B>,
) -> Result<Response<Incoming>, ClientError>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Clone + Send + 'static,
{
    address_to(&remote.origin, &mut request)?;
    let boxed = |request: Request<B>| request.map(|body| body.map_err(Into::into).boxed_unsync());
    // A failure most likely means that the server has just closed the idle connection.
    if let Some(connection) = take_idle(remote)
        && let Ok(response) = connection.send(boxed(request.clone())).await
    {
        return Ok(response);
    }
    let stream = TokioIo::new(dial(remote).await?);
    let sent = async {
        let (sender, driver) = handshake(stream).await?;
        let expires = Instant::now() + AGE_MAX;
        tokio::spawn(async move {
            let mut driver = std::pin::pin!(driver);
            let is_open = timeout_at(expires, &mut driver).await.is_err();
            drop(usable());
            if is_open {
                let _ = driver.await;
            }
        });
        let connection = Connection {
            remote: remote.clone(),
            sender,
            expires,
        };
        connection.send(boxed(request)).await
    };
    sent.await.map_err(|source| ClientError::Http {
        origin: remote.origin.clone(),
        source,
    })
}

impl Connection {
    /// The connection returns to the pool at once, and is idle when the body has been read.
    async fn send(
        mut self,
        request: Request<UnsyncBoxBody<Bytes, BoxError>>,
    ) -> hyper::Result<Response<Incoming>> {
        let response = self.sender.send_request(request).await?;
        let mut pool = usable();
        if CONNECTIONS_MAX <= pool.len() {
            pool.remove(0);
        }
        pool.push(self);
        Ok(response)
    }
}

fn take_idle(remote: &Remote) -> Option<Connection> {
    let mut pool = usable();
    let index = pool.iter().rposition(|connection| {
        let known = &connection.remote;
        connection.sender.is_ready()
            && (&known.origin, &known.socket, &known.tls)
                == (&remote.origin, &remote.socket, &remote.tls)
    })?;
    Some(pool.remove(index))
}

/// The pool, without the connections that have expired or closed.
fn usable() -> MutexGuard<'static, Vec<Connection>> {
    static POOL: Mutex<Vec<Connection>> = Mutex::new(Vec::new());
    let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
    let now = Instant::now();
    pool.retain(|connection| now < connection.expires && !connection.sender.is_closed());
    pool
}
