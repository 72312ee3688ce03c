//! Asking a leader over HTTP.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, LOCATION};
use http::{Method, Request, Response, StatusCode};
use serde_json::Value;

use super::target::JoinTarget;
pub use crate::outbound::ClientError;
use crate::outbound::{Origin, exchange};

/// The largest answer read, in bytes: a keyring and the addresses of peers.
const BODY_BYTES_MAX: usize = 1 << 20;

/// A standby names the leader once; a leader that has just changed, twice.
const REDIRECTS_MAX: usize = 2;

/// A client of one leader. Every request uses a connection of its own: two are
/// made in the life of a node.
#[derive(Clone, Debug)]
pub struct LeaderClient {
    target: JoinTarget,
}

impl LeaderClient {
    /// A client of this target.
    #[must_use]
    pub fn new(target: JoinTarget) -> Self {
        Self { target }
    }

    /// Sends a JSON body (none: `Value::Null`) and returns status and JSON
    /// answer; `Value::Null` for an empty one. Follows a standby's redirect to
    /// the leader.
    ///
    /// # Errors
    /// See [`ClientError`]; an HTTP error status is not one.
    pub async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(StatusCode, Value), ClientError> {
        let mut target = self.target.clone();
        let mut path = path.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let request = request(&method, &path, body).ok_or_else(|| ClientError::Shape {
                origin: target.origin.clone(),
                what: "path of the request",
            })?;
            let response = exchange(&target, request, BODY_BYTES_MAX).await?;
            let Some(location) = redirect_of(&response) else {
                let status = response.status();
                let bytes = response.into_body();
                let value = if bytes.is_empty() {
                    Value::Null
                } else {
                    serde_json::from_slice(&bytes).map_err(|_| ClientError::Shape {
                        origin: target.origin.clone(),
                        what: "JSON",
                    })?
                };
                return Ok((status, value));
            };
            (target.origin, path) = follow(&target.origin, &location)?;
        }
        Err(ClientError::Redirect {
            origin: target.origin,
            location: path,
            reason: "too many redirects",
        })
    }
}

/// A request as clients of the API send it.
fn request(method: &Method, path: &str, body: &Value) -> Option<Request<Bytes>> {
    let body = match body {
        Value::Null => Bytes::new(),
        body => Bytes::from(body.to_string()),
    };
    Request::builder()
        .method(method.clone())
        .uri(path)
        .header(ACCEPT, "application/json")
        .header(CONTENT_TYPE, "application/json")
        .header("X-Vault-Request", "true")
        .body(body)
        .ok()
}

/// Where a redirect that keeps the method points.
fn redirect_of(response: &Response<Vec<u8>>) -> Option<String> {
    let redirects = matches!(
        response.status(),
        StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
    );
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    redirects.then(|| location.to_owned())
}

/// Where a redirect leads. Never from HTTPS to HTTP: the answer carries keys.
fn follow(from: &Origin, location: &str) -> Result<(Origin, String), ClientError> {
    let refuse = |reason| ClientError::Redirect {
        origin: from.clone(),
        location: location.chars().take(256).collect(),
        reason,
    };
    let origin = Origin::parse(location).ok_or_else(|| refuse("not an http or https URL"))?;
    if from.secure && !origin.secure {
        return Err(refuse("from https to http"));
    }
    let uri: http::Uri = location.parse().map_err(|_| refuse("not a URL"))?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    Ok((origin, path.to_owned()))
}
