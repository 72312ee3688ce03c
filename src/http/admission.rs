//! Bounds the memory of request bodies over all connections.
//!
//! A small body is always read. Beyond that, the token decides how large the body
//! may be and which of two pools it is charged to, so unauthenticated clients
//! cannot take memory from authenticated ones. A body is charged for the bytes
//! received, not those declared, and a slow sender is rejected when another
//! request waits for its pool.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::body::{Body, ReadError};
use super::errors::{self, Spelling};
use super::reply::{self, Reply};
use super::request::{Arrival, BufferedCall, Call, token};
use super::router::Router;
use crate::vault::{Endpoint, VaultError};

/// Read without a token check or a charge: about what a connection costs anyway.
const FREE_BYTES: usize = 16 << 10;
/// The largest body without a valid token. A join request has three PEM texts.
const ANONYMOUS_BYTES_MAX: usize = 256 << 10;
/// A decoded value takes up to a hundred times the bytes that were sent for it.
const ANONYMOUS_VALUES_MAX: usize = 256;
const ANONYMOUS_POOL_BYTES: usize = 4 << 20;
const AUTHENTICATED_POOL_BYTES: usize = 64 << 20;
/// A sender is slow once the server has waited this long for it in total.
const SLOW_AFTER: Duration = Duration::from_secs(2);
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

/// On a forwarded `sys/health`: validate the token instead. An older active node
/// ignores it and responds 200, and then only the pool bounds the body.
pub(super) const CHECK_TOKEN: &str = "x-holdfast-check-token";

tokio::task_local! {
    /// The current request's charge. Work that outlives the client keeps a clone.
    pub(super) static CHARGE: Option<Arc<Charge>>;
}

/// The body memory of one server.
pub(super) struct Pools {
    anonymous: Pool,
    authenticated: Pool,
}

impl Default for Pools {
    fn default() -> Self {
        Self {
            anonymous: Pool::new(ANONYMOUS_POOL_BYTES),
            authenticated: Pool::new(AUTHENTICATED_POOL_BYTES),
        }
    }
}

/// Reads the body of `call`. The error is the response that rejects it.
pub(super) async fn read(
    router: &Router,
    call: &mut Call,
    arrival: &Arrival,
) -> Result<(Bytes, Option<Arc<Charge>>), Box<Reply>> {
    let declared = usize::try_from(call.body.size_hint().lower()).unwrap_or(usize::MAX);
    let mut bytes = Vec::new();
    while declared.max(bytes.len()) <= FREE_BYTES.min(arrival.body_bytes_max) {
        match next(&mut call.body).await? {
            Some(data) => bytes.extend_from_slice(&data),
            None => return Ok((bytes.into(), None)),
        }
    }
    let too_large = || Box::new(errors::unread(&ReadError::TooLarge));
    if arrival.body_bytes_max < declared.max(bytes.len()) {
        return Err(too_large());
    }
    let mut denial = match Endpoint::is_at(&call.path, Endpoint::precedes_tokens) {
        true => {
            let text = format!("request body too large or too complex for {}", call.path);
            Some(Box::new(reply::errors(StatusCode::BAD_REQUEST, &[text])))
        }
        false => Some(Box::new(check_token(router, &call.headers, arrival).await)),
    };
    denial.take_if(|reply| reply.status().is_success());
    let pool = match denial {
        Some(_) => &router.pools.anonymous,
        None => &router.pools.authenticated,
    };
    let (mut charge, mut grace) = (Charge::default(), SLOW_AFTER);
    let mut data = Bytes::from(std::mem::take(&mut bytes));
    loop {
        let length = declared.max(bytes.len() + data.len());
        if arrival.body_bytes_max < length {
            return Err(too_large());
        } else if let Some(denial) = denial.take_if(|_| ANONYMOUS_BYTES_MAX < length) {
            return Err(denial);
        }
        pool.charge(&mut charge, data.len()).await;
        bytes.extend_from_slice(&std::mem::take(&mut data));
        let asked = Instant::now();
        let received = tokio::select! {
            biased;
            received = next(&mut call.body) => received?,
            refusal = pool.eviction(grace) => return Err(refusal),
        };
        grace = grace.saturating_sub(asked.elapsed());
        let Some(received) = received else { break };
        data = received;
    }
    let values = || bytes.iter().filter(|byte| b"{[,&".contains(byte)).count();
    match denial {
        Some(denial) if ANONYMOUS_VALUES_MAX < values() => Err(denial),
        _ => Ok((bytes.into(), Some(Arc::new(charge)))),
    }
}

async fn next(body: &mut Body) -> Result<Option<Bytes>, Box<Reply>> {
    match body.frame().await.transpose() {
        Ok(frame) => Ok(frame.map(|frame| frame.into_data().unwrap_or_default())),
        Err(error) => Err(Box::new(errors::unread(&ReadError::Broken(
            error.to_string(),
        )))),
    }
}

/// A successful response if the token is valid. Asks the active node if this one
/// cannot tell, and waits out an election like any other request.
pub(super) async fn check_token(router: &Router, headers: &HeaderMap, arrival: &Arrival) -> Reply {
    let mut probe = BufferedCall {
        method: Method::GET,
        uri: Uri::from_static("/v1/sys/health"),
        headers: HeaderMap::new(),
        body: Bytes::new(),
        is_private: false,
        may_generate_root: false,
    };
    probe
        .headers
        .insert(CHECK_TOKEN, HeaderValue::from_static("true"));
    for (name, value) in headers {
        if name == "x-vault-token" || name == AUTHORIZATION {
            probe.headers.append(name, value.clone());
        }
    }
    let attempt = || async {
        router.vault.check_token(token(headers)).await?;
        Ok::<_, VaultError>(reply::no_content())
    };
    router
        .answer(&probe, arrival, Spelling::Logical, attempt)
        .await
}

struct Pool {
    bytes: Arc<Semaphore>,
    /// Lets one body exceed the pool. Otherwise partial bodies could fill it and
    /// wait for each other.
    overdraft: Arc<Semaphore>,
    contended: Notify,
}

/// Memory that returns to its pool on drop.
#[derive(Default)]
pub(super) struct Charge {
    bytes: Option<OwnedSemaphorePermit>,
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Pool {
    fn new(bytes: usize) -> Self {
        Self {
            bytes: Arc::new(Semaphore::new(bytes)),
            overdraft: Arc::new(Semaphore::new(1)),
            contended: Notify::new(),
        }
    }

    /// Adds `bytes` to `charge`, evicting slow senders while it waits.
    async fn charge(&self, charge: &mut Charge, bytes: usize) {
        if charge.overdraft.is_some() {
            return;
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let mut acquired = std::pin::pin!(async {
            tokio::select! {
                biased;
                Ok(more) = Arc::clone(&self.bytes).acquire_many_owned(bytes) => {
                    match &mut charge.bytes {
                        Some(held) => held.merge(more),
                        None => charge.bytes = Some(more),
                    }
                }
                turn = Arc::clone(&self.overdraft).acquire_owned() => charge.overdraft = turn.ok(),
            }
        });
        while timeout(EVICTION_INTERVAL, &mut acquired).await.is_err() {
            self.contended.notify_waiters();
        }
    }

    /// Completes when `grace` has passed and another request waits for memory.
    async fn eviction(&self, grace: Duration) -> Box<Reply> {
        if !grace.is_zero() {
            sleep(grace).await;
        }
        self.contended.notified().await;
        let text = "request body arrived too slowly while other requests waited for memory; retry";
        Box::new(reply::errors(
            StatusCode::SERVICE_UNAVAILABLE,
            &[text.into()],
        ))
    }
}

#[cfg(test)]
mod tests {
    use crate::http::fake::{FakeVault, Role, ask};
    use crate::http::tests::standby;

    #[tokio::test]
    async fn standby_that_cannot_read_tokens_asks_the_active_node() {
        let active = FakeVault::playing(Role::Active);
        let (_, server, _) = standby(Some(&active)).await;
        let body = format!("{{\"a\":\"{}\"}}", "x".repeat(300_000));
        // Had the standby read the truncated body, it would respond 400.
        for (token, body, status) in [("valid", &*body, 204), ("revoked", &body[1..], 403)] {
            let header = format!("Authorization: Bearer {token}\r\n");
            let reply = ask(server.address, "PUT /v1/kv1/a", &header, body.as_bytes()).await;
            assert_eq!(reply.status, status);
        }
    }
}
