//! Bounds the memory of requests over all connections, before a body is decoded.
//!
//! | Request | Counted in |
//! |---|---|
//! | small, and it asks for the node's status | nothing |
//! | small, and it presents a token | the credit; beyond that, nothing if the token is valid |
//! | large, with a valid token | the authenticated [`Pool`], for which it waits |
//! | any other, which includes logins | the [`Budget`], which refuses it at once |
//!
//! So clients without a token cannot take memory from those that have one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::body::{Body, ReadError};
use super::budget::{Budget, SMALL_BYTES, Share};
use super::complexity::{Complexity, JsonLimits};
use super::errors::{self, Spelling};
use super::pool::{Loan, Pool};
use super::reply::{self, Reply};
use super::request::{Arrival, BufferedCall, Call, TOKEN, is_form, token};
use super::router::Router;
use crate::vault::{Endpoint, VaultError, client_address};

/// Read before any check: about what a connection costs anyway.
const FREE_BYTES: usize = 16 << 10;
/// The largest body without a valid token. A join request has three PEM texts.
const ANONYMOUS_BYTES_MAX: usize = 256 << 10;
const ANONYMOUS_VALUES_MAX: usize = 256;
const ANONYMOUS_POOL_BYTES: usize = 4 << 20;
const AUTHENTICATED_POOL_BYTES: usize = 64 << 20;
/// About 500 requests, which are spared a second check of their tokens.
const CREDIT_BYTES: usize = 16 << 20;
/// A sender is slow once the server has waited this long for it in total.
const SLOW_AFTER: Duration = Duration::from_secs(2);

/// The futures and buffers of a request that waits.
const REQUEST_BYTES: usize = 32 << 10;
/// Text is held as received, decoded, by a login's handler, and in an audit record.
const TEXT_COPIES: usize = 4;
/// A header or query parameter, in all of its copies.
const PARAMETER_BYTES: usize = 384;

/// On a forwarded `sys/health`: validate the token instead. An older active node
/// ignores it and responds 200, and then only the pool bounds the body.
pub(super) const CHECK_TOKEN: &str = "x-holdfast-check-token";

tokio::task_local! {
    /// The current request's charge. Work that outlives the client keeps a clone.
    pub(super) static CHARGE: Option<Arc<Charge>>;
}

/// The request memory of one server.
pub(super) struct Memory {
    pub(super) budget: Arc<Budget>,
    /// Holds a large body of the budget while it arrives, so that a slow sender gives way.
    anonymous: Pool,
    authenticated: Pool,
    /// For small requests whose token has not been checked. Their route may never check it.
    credit: Arc<Semaphore>,
}

impl Default for Memory {
    fn default() -> Self {
        Self {
            budget: Arc::default(),
            anonymous: Pool::new(ANONYMOUS_POOL_BYTES),
            authenticated: Pool::new(AUTHENTICATED_POOL_BYTES),
            credit: Arc::new(Semaphore::new(CREDIT_BYTES)),
        }
    }
}

/// Memory that is released on drop.
#[derive(Default)]
pub(super) struct Charge {
    loan: Loan,
    share: Option<Share>,
    credit: Option<OwnedSemaphorePermit>,
}

type Refusable<T> = Result<T, Box<Reply>>;

/// One request on its way in.
pub(super) struct Admission<'a> {
    router: &'a Router,
    arrival: &'a Arrival,
    call: &'a mut Call,
    charge: Charge,
    /// `None` until the token is checked. The error is the response to a body that needs one.
    verdict: Option<Refusable<()>>,
}

impl<'a> Admission<'a> {
    pub(super) fn new(router: &'a Router, arrival: &'a Arrival, call: &'a mut Call) -> Self {
        Self {
            router,
            arrival,
            call,
            charge: Charge::default(),
            verdict: None,
        }
    }

    /// Reads the body.
    pub(super) async fn read(&mut self) -> Refusable<Bytes> {
        let declared = usize::try_from(self.call.body.size_hint().lower()).unwrap_or(usize::MAX);
        let mut bytes = Vec::new();
        while declared.max(bytes.len()) <= FREE_BYTES.min(self.arrival.body_bytes_max) {
            match next(&mut self.call.body).await? {
                Some(data) => bytes.extend_from_slice(&data),
                None => return Ok(bytes.into()),
            }
        }
        Box::pin(self.read_large(bytes.into(), declared)).await
    }

    async fn read_large(&mut self, mut data: Bytes, declared: usize) -> Refusable<Bytes> {
        let (memory, mut bytes, mut grace) = (&self.router.memory, Vec::new(), SLOW_AFTER);
        let mut arriving = Loan::default();
        loop {
            let length = declared.max(bytes.len() + data.len());
            if self.arrival.body_bytes_max < length {
                return Err(Box::new(errors::unread(&ReadError::TooLarge)));
            }
            let (pool, loan) = if self.is_authenticated().await {
                (&memory.authenticated, &mut self.charge.loan)
            } else {
                self.deny_if(ANONYMOUS_BYTES_MAX < length)?;
                self.take_share(self.cost(bytes.len() + data.len()))?;
                (&memory.anonymous, &mut arriving)
            };
            pool.lend(loan, data.len()).await;
            append(&mut bytes, &std::mem::take(&mut data), declared);
            let asked = Instant::now();
            let received = tokio::select! {
                biased;
                received = next(&mut self.call.body) => received?,
                refusal = pool.eviction(grace) => return Err(refusal),
            };
            grace = grace.saturating_sub(asked.elapsed());
            let Some(received) = received else { break };
            data = received;
        }
        let values = || bytes.iter().filter(|byte| b"{[,&".contains(byte)).count();
        let is_anonymous = !self.is_authenticated().await;
        self.deny_if(is_anonymous && ANONYMOUS_VALUES_MAX < values())?;
        Ok(bytes.into())
    }

    /// Applies the limits to `body`, and charges what the decoded request will take.
    pub(super) async fn finish(
        mut self,
        body: &[u8],
        limits: JsonLimits,
    ) -> Refusable<Option<Arc<Charge>>> {
        let complexity = Complexity::of(body, is_form(&self.call.headers, body), limits)
            .map_err(|text| Box::new(reply::errors(StatusCode::BAD_REQUEST, &[text])))?;
        // The audit record has a second tree.
        let cost = self.cost(body.len()) + 2 * complexity.tree_bytes();
        let is_small = self.verdict.is_none() && cost <= SMALL_BYTES;
        if is_small && !self.may_wait_without_token() {
            if Endpoint::is_at(&self.call.path, Endpoint::is_status) {
                return Ok(None);
            }
            let credit = Arc::clone(&self.router.memory.credit);
            self.charge.credit = credit.try_acquire_many_owned(cost as u32).ok();
            if self.charge.credit.is_some() {
                return Ok(Some(Arc::new(self.charge)));
            }
            match Box::pin(timeout(SLOW_AFTER, self.is_authenticated())).await {
                Ok(true) => return Ok(None),
                Ok(false) => {}
                Err(_) => self.take_share(cost).map_err(|_| {
                    let text = "too many requests are waiting for a check of their tokens";
                    reply::errors(StatusCode::SERVICE_UNAVAILABLE, &[text.to_owned()])
                })?,
            }
        }
        let may_use_pool = !is_small && self.presents_token() && !self.is_login();
        if may_use_pool && Box::pin(self.is_authenticated()).await {
            // The text of a large body is in the loan already.
            let rest = self.cost(body.len().min(FREE_BYTES)) + complexity.tree_bytes();
            let pool = &self.router.memory.authenticated;
            Box::pin(pool.lend(&mut self.charge.loan, rest)).await;
        } else {
            self.take_share(cost)?;
        }
        Ok(Some(Arc::new(self.charge)))
    }

    /// Whether the request is anonymous whatever token it presents.
    fn may_wait_without_token(&self) -> bool {
        let path = &self.call.path;
        match self.presents_token() {
            true => self.is_login() || Endpoint::is_at(path, Endpoint::precedes_tokens),
            false => !Endpoint::is_at(path, Endpoint::is_status),
        }
    }

    fn presents_token(&self) -> bool {
        let headers = &self.call.headers;
        headers.contains_key(&TOKEN) || headers.contains_key(AUTHORIZATION)
    }

    /// A login waits for its turn whatever token it presents.
    fn is_login(&self) -> bool {
        let mut segments = self.call.path.split('/');
        segments.next() == Some("auth") && segments.any(|segment| segment == "login")
    }

    fn cost(&self, body_bytes: usize) -> usize {
        let (uri, headers) = (&self.call.uri, &self.call.headers);
        let query = uri.query().unwrap_or_default();
        let parameters = headers.len() + query.bytes().filter(|byte| *byte == b'&').count();
        let lengths = headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        let text = uri.path().len() + query.len() + lengths.sum::<usize>() + body_bytes;
        REQUEST_BYTES + TEXT_COPIES * text + PARAMETER_BYTES * parameters
    }

    async fn is_authenticated(&mut self) -> bool {
        if self.verdict.is_none() {
            let (path, headers) = (&self.call.path, &self.call.headers);
            let reply = if Endpoint::is_at(path, Endpoint::precedes_tokens) {
                let text = format!("request body too large or too complex for {path}");
                reply::errors(StatusCode::BAD_REQUEST, &[text])
            } else {
                check_token(self.router, headers, self.arrival).await
            };
            let is_valid = reply.status().is_success();
            self.verdict = Some(is_valid.then_some(()).ok_or_else(|| Box::new(reply)));
        }
        matches!(self.verdict, Some(Ok(())))
    }

    fn deny_if(&mut self, needs_token: bool) -> Refusable<()> {
        self.verdict.take_if(|_| needs_token).unwrap_or(Ok(()))
    }

    fn take_share(&mut self, bytes: usize) -> Refusable<()> {
        const EXHAUSTED: VaultError = VaultError::TooMany(
            "too many requests without a valid token from this address are in progress \
             (max_unauthenticated_memory): try again",
        );
        let share = (self.charge.share)
            .get_or_insert_with(|| self.router.memory.budget.share(client_address().into()));
        if share.grow_to(bytes) {
            return Ok(());
        }
        self.router.memory.anonymous.evict_slow_senders();
        Err(Box::new(errors::reply(&EXHAUSTED, Spelling::Bare)))
    }
}

/// Grows `bytes` geometrically, but not past the `declared` length, because nothing is charged
/// for spare capacity.
fn append(bytes: &mut Vec<u8>, data: &[u8], declared: usize) {
    let length = bytes.len() + data.len();
    if bytes.capacity() < length && length <= declared {
        bytes.reserve_exact(declared.min(2 * length) - bytes.len());
    }
    bytes.extend_from_slice(data);
}

async fn next(body: &mut Body) -> Refusable<Option<Bytes>> {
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

#[cfg(test)]
mod tests {
    use crate::http::fake::{FakeVault, Role, ask};
    use crate::http::tests::standby;

    #[test]
    fn body_takes_no_more_than_its_declared_length_or_twice_what_arrived() {
        let mut bytes = Vec::new();
        for _ in 0..65 {
            super::append(&mut bytes, &[7; 1000], 65_000);
            assert!(bytes.capacity() <= 2 * bytes.len());
        }
        assert_eq!((bytes.len(), bytes.capacity()), (65_000, 65_000));
    }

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
