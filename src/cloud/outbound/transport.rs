//! Adapts the outbound client to object_store. Every wait is bounded.
//!
//! It also remembers why the last request failed. The client's own errors
//! repeat the cloud's answer, and that repeats what was signed.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::stream;
use http::header::CONTENT_LENGTH;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use object_store::ClientOptions;
use object_store::client::{
    ClientConfigKey, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest,
    HttpResponse, HttpResponseBody, HttpService,
};
use tokio::time::timeout;

use super::body::BodyError;
use super::{ClientError, Origin, Remote, chain, listing, pool, read_body};

/// Makes clients that share one memory of what went wrong.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transport {
    allow_http: bool,
    /// Responses are small and are read whole.
    is_buffered: bool,
    trouble: Arc<Mutex<Option<String>>>,
    /// Each doubles the time limit, so that a slow link is not taken for a stalled one.
    timeouts: Arc<AtomicU32>,
}

/// Sending a part, and the head of the answer.
const REQUEST_LIMIT: Duration = Duration::from_secs(300);
/// A first attempt gets this time, and a second for every [`BYTES_PER_SECOND_MIN`].
const FIRST_LIMIT: Duration = Duration::from_secs(4);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Between two pieces of an answer.
const PAUSE_LIMIT: Duration = Duration::from_secs(60);
/// Of an error response or credentials.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

impl Transport {
    /// A transport for credential endpoints that shares this one's last error.
    pub(crate) fn for_credentials(&self) -> Self {
        Self {
            allow_http: true,
            is_buffered: true,
            ..self.clone()
        }
    }

    /// What the last request that failed met.
    pub(crate) fn last_trouble(&self) -> Option<String> {
        self.trouble().take()
    }

    fn trouble(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.trouble.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers why credentials could not be obtained.
    pub(crate) fn unauthenticated(&self, reason: String) -> object_store::Error {
        *self.trouble() = Some(reason.clone());
        object_store::Error::Unauthenticated {
            path: String::new(),
            source: reason.into(),
        }
    }

    fn fail(&self, kind: HttpErrorKind, reason: String) -> HttpError {
        *self.trouble() = Some(reason.clone());
        HttpError::new_boxed(kind, reason.into())
    }

    fn first_limit(&self, request: &HttpRequest) -> Duration {
        let bytes = request.body().content_length() as u64;
        // A store can take minutes to complete a multipart upload, which cannot be repeated.
        match self.is_buffered || (request.method() == "POST" && bytes != 0) {
            true => REQUEST_LIMIT,
            false => FIRST_LIMIT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN),
        }
    }

    async fn exchange(&self, request: HttpRequest) -> Result<Response<Incoming>, HttpError> {
        let refuse = |reason| Err(self.fail(HttpErrorKind::Unknown, reason));
        let Some(origin) = Origin::parse(&request.uri().to_string()) else {
            return refuse("not an http or https URL".to_owned());
        };
        if !origin.secure && !self.allow_http {
            return refuse(format!("refusing to contact {origin} without TLS"));
        }
        let remote = Remote::of(origin.clone());
        let (first_limit, begun) = (self.first_limit(&request), Instant::now());
        let has_body = request.body().content_length() != 0;
        let limit = first_limit.saturating_mul(1 << self.timeouts.load(Relaxed).min(8));
        let outcome = timeout(limit.min(REQUEST_LIMIT), pool::send(&remote, request)).await;
        match outcome {
            Err(_) => drop(self.timeouts.fetch_add(1, Relaxed)),
            Ok(_) if has_body && begun.elapsed() < first_limit => self.timeouts.store(0, Relaxed),
            Ok(_) => {}
        }
        let (kind, reason) = match outcome {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error @ ClientError::Http { .. })) => {
                (HttpErrorKind::Interrupted, chain(&error))
            }
            Ok(Err(error)) => (HttpErrorKind::Connect, chain(&error)),
            Err(_) => (
                HttpErrorKind::Timeout,
                format!("request to {origin} timed out"),
            ),
        };
        Err(self.fail(kind, reason))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allow_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        Ok(HttpClient::new(Self {
            allow_http: allow_http.as_deref() == Some("true"),
            ..self.clone()
        }))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = listing::is_listing(&request);
        let (mut parts, body) = self.exchange(request).await?.into_parts();
        let is_page = is_listing && parts.status.is_success();
        if parts.status.is_success() && !self.is_buffered && !is_page {
            return Ok(Response::from_parts(parts, unhurried(body)));
        }
        let (limit, bytes_max) = match is_page {
            true => (REQUEST_LIMIT, listing::BYTES_MAX),
            false => (PAUSE_LIMIT, BUFFERED_BYTES_MAX),
        };
        let text = match timeout(limit, read_body(body, bytes_max)).await {
            Ok(Ok(page)) if is_page => {
                parts.headers.remove(CONTENT_LENGTH);
                listing::without_invalid_keys(&page)
            }
            Ok(Ok(text)) => text,
            failure if parts.status.is_success() => {
                // object_store retries only an interrupted response.
                let kind = match failure {
                    Ok(Err(BodyError::TooLarge { .. })) => HttpErrorKind::Decode,
                    _ => HttpErrorKind::Interrupted,
                };
                return Err(self.fail(kind, "the response is incomplete or too large".to_owned()));
            }
            _ => Vec::new(),
        };
        if !parts.status.is_success() {
            *self.trouble() = Some(refusal(parts.status, &text));
        }
        Ok(Response::from_parts(parts, text.into()))
    }
}

/// The body, given up when nothing comes any more.
fn unhurried(body: Incoming) -> HttpResponseBody {
    let frames = stream::unfold(Some(body), |body| async {
        let mut body = body?;
        let broken = |reason: &str| HttpError::new_boxed(HttpErrorKind::Interrupted, reason.into());
        match timeout(PAUSE_LIMIT, body.frame()).await {
            Ok(None) => None,
            Ok(Some(Ok(frame))) => Some((Ok(frame), Some(body))),
            Ok(Some(Err(_))) => Some((Err(broken("the response was interrupted")), None)),
            Err(_) => Some((Err(broken("the response timed out")), None)),
        }
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

/// Status, and the code that all clouds put into `<Code>`.
fn refusal(status: StatusCode, body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let code = text
        .split_once("<Code>")
        .and_then(|(_, rest)| rest.split_once("</Code>"));
    let is_code = |code: &&str| {
        (1..=64).contains(&code.len()) && code.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    match code.map(|(code, _)| code).filter(is_code) {
        Some(code) => format!("server returned {status}, {code}"),
        None => format!("server returned {status}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_told_by_status_and_code_alone() {
        let answer =
            b"<Error><Code>SignatureDoesNotMatch</Code><CanonicalRequest>x-amz-security-token:\
            secret</CanonicalRequest></Error>";
        let told = refusal(StatusCode::FORBIDDEN, answer);
        assert_eq!(told, "server returned 403 Forbidden, SignatureDoesNotMatch");
        for other in [
            &b"<Code>a secret</Code>"[..],
            b"<Code></Code>",
            b"\xff",
            b"",
        ] {
            assert_eq!(
                refusal(StatusCode::BAD_GATEWAY, other),
                "server returned 502 Bad Gateway"
            );
        }
    }
}
