//! Requests to identity providers. They run while the client's request is suspended, so
//! a slow provider holds no view, lock or login slot.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_cloud::outbound::{Origin, Pem, Tls, Trust, call, chain};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, LOCATION};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::logical::fairness::{FairQueue, Source};
use crate::logical::{BoxFuture, Context, Reply, VaultError};

const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const CONNECTIONS_PER_ORIGIN: usize = 32;
const REDIRECTS_MAX: usize = 3;

/// The future of a handler that resumes itself, and so cannot be an `async fn`.
pub(super) type Resumable = BoxFuture<Result<Reply, VaultError>>;

/// Runs `work` and then `resume`, which must check that the result applies to its view.
pub(super) fn suspend<T: Clone + Send + Sync + 'static>(
    work: impl Future<Output = Result<T, VaultError>> + Send + 'static,
    resume: fn(Context, Option<T>) -> Resumable,
) -> Reply {
    Reply::suspend(work, move |cx, result| resume(cx, Some(T::clone(&result))))
}

/// Bounds all the requests of one login together, including their time in queues.
pub(super) async fn bounded<T, E: From<String>>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let result = tokio::time::timeout(TIMEOUT, work).await;
    result.map_err(|_| format!("no response within {TIMEOUT:?}"))?
}

/// A failed request. Of the request and the response, it quotes only an OAuth error code.
pub(super) struct Failure {
    pub(super) reason: String,
    /// The server has answered with a client error, so trying again would not help.
    pub(super) is_final: bool,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self {
            reason,
            is_final: false,
        }
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        failure.reason
    }
}

/// What a client sends.
#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    /// A GET.
    None,
    /// Built once the request has a connection, so that a waiting login holds no copy.
    Json(&'a (dyn Fn() -> Value + Sync)),
    /// A form, with the client's id and secret if it authenticates by header. It follows no redirect.
    Form(&'a str, Option<&'a str>),
}

/// An HTTP client.
pub(super) struct Client<'a> {
    /// The trusted certificates; the system's if empty.
    pub(super) ca_pem: &'a str,
    /// A client with a token follows no redirect.
    pub(super) bearer: Option<&'a str>,
    /// The client for which it waits for a connection.
    pub(super) source: Source,
}

impl Client<'_> {
    pub(super) async fn json(&self, url: &str, body: Body<'_>) -> Result<Value, Failure> {
        let bytes = Zeroizing::new(self.bytes(url, body).await?);
        serde_json::from_slice(&bytes).map_err(|_| "the response is not JSON".to_owned().into())
    }

    pub(super) async fn bytes(&self, url: &str, body: Body<'_>) -> Result<Vec<u8>, Failure> {
        let has_secret = self.bearer.is_some() || matches!(body, Body::Form(..));
        let mut url = url::Url::parse(url).map_err(|error| format!("invalid URL: {error}"))?;
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send(url.clone(), body).await?;
            let status = response.status();
            if status.is_success() {
                return Ok(response.into_body());
            }
            url = response
                .headers()
                .get(LOCATION)
                .filter(|_| status.is_redirection() && !has_secret)
                .and_then(|location| url.join(location.to_str().ok()?).ok())
                .filter(|next| [url.scheme(), "https"].contains(&next.scheme()))
                .ok_or_else(|| Failure {
                    reason: format!(
                        "the server responded with {status}{}",
                        error_code(response.body()).unwrap_or_default()
                    ),
                    is_final: status.is_client_error() && ![408, 429].contains(&status.as_u16()),
                })?;
        }
        Err("too many redirects".to_owned().into())
    }

    async fn send(
        &self,
        mut url: url::Url,
        body: Body<'_>,
    ) -> Result<http::Response<Vec<u8>>, String> {
        let mut tls = Tls::default();
        if !self.ca_pem.is_empty() {
            tls.trust = Trust::Authorities(Pem::new("the CA bundle", self.ca_pem));
        }
        let user = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let _ = (url.set_username(""), url.set_password(None));
        let url = url.as_str();
        let remote = tls.at(Origin::parse(url).ok_or("not an http or https URL")?);
        let queue = connections(remote.origin());
        let _slot = queue.enter(self.source).await;
        let post = |kind| http::Request::post(url).header(CONTENT_TYPE, kind);
        let (mut request, text) = match body {
            Body::None => (http::Request::get(url), String::new()),
            Body::Json(build) => (post("application/json"), build().to_string()),
            Body::Form(form, _) => (post("application/x-www-form-urlencoded"), form.to_owned()),
        };
        if let Some(token) = self.bearer {
            let bearer = format!("Bearer {}", token.trim());
            request = request.header(AUTHORIZATION, bearer.into_bytes());
        } else if let Body::Form(_, Some(client)) = body {
            request = request.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(client)));
        } else if user != ":" {
            let user = STANDARD.encode(percent_decode_str(&user).collect::<Vec<u8>>());
            request = request.header(AUTHORIZATION, format!("Basic {user}"));
        }
        let request = request
            .header(ACCEPT, "application/json, */*")
            .body(text.into())
            .map_err(|_| "the bearer token is not a valid header value")?;
        let response = call(&remote, request, RESPONSE_BYTES_MAX).await;
        response.map_err(|error| chain(&error))
    }
}

/// Such as ` (invalid_client)` (RFC 6749, section 5.2). The description could repeat a secret.
fn error_code(body: &[u8]) -> Option<String> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let is_name =
        |it: &&str| it.len() <= 40 && it.bytes().all(|it| it.is_ascii_lowercase() || it == b'_');
    Some(format!(" ({})", body["error"].as_str().filter(is_name)?))
}

/// Each origin has its own limit, so one that hangs does not delay the others.
fn connections(origin: &Origin) -> Arc<FairQueue> {
    static LIMITS: Mutex<BTreeMap<Origin, Weak<FairQueue>>> = Mutex::new(BTreeMap::new());
    let mut limits = LIMITS.lock().unwrap_or_else(PoisonError::into_inner);
    limits
        .get(origin)
        .and_then(Weak::upgrade)
        .unwrap_or_else(|| {
            let limit = Arc::new(FairQueue::new(CONNECTIONS_PER_ORIGIN));
            limits.retain(|_, limit| 0 < limit.strong_count());
            limits.insert(origin.clone(), Arc::downgrade(&limit));
            limit
        })
}
