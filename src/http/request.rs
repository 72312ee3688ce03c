//! A request as the resources see it: cleaned path, headers with a meaning,
//! where it came from and within which bounds its body is taken.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, Uri, Version};
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::body::{self, Body, ReadError};
use super::forward;
use super::json::{self, JsonError};
use super::metrics::MetricsAccess;
use super::reply::Reply;
use super::service::Token;
use super::{errors, urlencoded};

/// A lookup by text would parse the name each time.
pub(super) static TOKEN: HeaderName = HeaderName::from_static("x-vault-token");
static NAMESPACE: HeaderName = HeaderName::from_static("x-vault-namespace");

/// Between nodes: nobody could listen to the client.
const PRIVATE: &str = "x-holdfast-private";
/// Between nodes: the client's listener lets strangers generate root tokens.
const ROOT_GENERATION: &str = "x-holdfast-root-generation";
/// What a node says of a request that it forwards, and no client may.
pub(super) const WORDS: [&str; 2] = [PRIVATE, ROOT_GENERATION];

/// How a request reached this node.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// Another node forwarded it: it must be answered here.
    pub forwarded: bool,
    /// That node passed on nothing that a client wrote in place of its own words.
    pub is_vouched_for: bool,
    /// Nobody can listen: TLS, or a connection within this machine. Of a
    /// forwarded request the node that took it says so.
    pub is_private: bool,
    /// No token is needed to make a root token of enough key shares. Of a
    /// forwarded request the node that took it says so.
    pub may_generate_root: bool,
    /// What the listener has to do with metrics.
    pub metrics: MetricsAccess,
    /// The largest body, in bytes, of anything but a snapshot.
    pub body_bytes_max: usize,
    /// A whole body (a snapshot: each piece of it) must arrive within this.
    pub body_time_max: Duration,
}

impl Default for Arrival {
    fn default() -> Self {
        Self {
            forwarded: false,
            is_vouched_for: false,
            is_private: false,
            may_generate_root: false,
            metrics: MetricsAccess::default(),
            body_bytes_max: 32 << 20,
            body_time_max: Duration::from_secs(30),
        }
    }
}

impl Arrival {
    /// Of a request that another node passed on, and whose body it bounded.
    #[must_use]
    pub fn from_peer(is_vouched_for: bool) -> Self {
        Self {
            forwarded: true,
            is_vouched_for,
            ..Self::default()
        }
    }

    fn is_private(&self, headers: &HeaderMap) -> bool {
        match self.forwarded {
            true => self.is_vouched_for && headers.contains_key(PRIVATE),
            false => self.is_private,
        }
    }

    fn may_generate_root(&self, headers: &HeaderMap) -> bool {
        match self.forwarded {
            true => self.is_vouched_for && headers.contains_key(ROOT_GENERATION),
            false => self.may_generate_root,
        }
    }
}

/// A request to `/v1/…`, body unread.
pub struct Call {
    /// Of HTTP.
    pub version: Version,
    /// As sent.
    pub method: Method,
    /// As sent.
    pub uri: Uri,
    /// As sent.
    pub headers: HeaderMap,
    /// After `/v1/`, cleaned and decoded.
    pub path: String,
    /// Unread.
    pub body: Body,
}

/// A request whose body has been read; it can be tried more than once.
pub struct BufferedCall {
    /// As sent.
    pub method: Method,
    /// As sent.
    pub uri: Uri,
    /// As sent.
    pub headers: HeaderMap,
    /// Everything that was sent.
    pub body: Bytes,
    /// Nobody listened between the client and the first node.
    pub is_private: bool,
    /// The first node's listener asks for no token to make a root token.
    pub may_generate_root: bool,
}

impl Call {
    /// Splits a request whose path is known.
    #[must_use]
    pub fn new(request: Request<Body>, path: String) -> Self {
        let (parts, body) = request.into_parts();
        Self {
            version: parts.version,
            method: parts.method,
            uri: parts.uri,
            headers: parts.headers,
            path,
            body,
        }
    }

    /// Reads the body of a method that has one; that of others is ignored.
    ///
    /// # Errors
    /// Too large, too slow, broken off.
    pub async fn buffer(self, arrival: &Arrival) -> Result<BufferedCall, ReadError> {
        let has_body = matches!(self.method, Method::PUT | Method::POST | Method::PATCH);
        let body = if has_body {
            body::read(self.body, arrival.body_bytes_max, arrival.body_time_max).await?
        } else {
            Bytes::new()
        };
        Ok(BufferedCall {
            is_private: arrival.is_private(&self.headers),
            may_generate_root: arrival.may_generate_root(&self.headers),
            method: self.method,
            uri: self.uri,
            headers: self.headers,
            body,
        })
    }
}

impl BufferedCall {
    /// The body as a JSON object; a form stands for one.
    ///
    /// # Errors
    /// The finished refusal.
    pub fn object(&self) -> Result<Option<Map<String, Value>>, Box<Reply>> {
        // Windows tools write a byte order mark, and often UTF-16.
        let body = self
            .body
            .strip_prefix(b"\xef\xbb\xbf")
            .unwrap_or(&self.body);
        if matches!(
            body,
            [0xff, 0xfe, ..]
                | [0xfe, 0xff, ..]
                | [0, 1..=0xff, ..]
                | [1..=0xff, 0, ..]
                | [0, 0, _, 1..=0xff, ..]
        ) {
            let error = JsonError("the body is UTF-16 or UTF-32: encode it as UTF-8".into());
            return Err(Box::new(errors::malformed(&error)));
        }
        if is_form(&self.headers, &self.body) {
            return urlencoded::form(body).map(Some).map_err(|text| {
                let status = hyper::StatusCode::BAD_REQUEST;
                Box::new(super::reply::errors(status, &[text.to_owned()]))
            });
        }
        json::decode_object(body).map_err(|error: JsonError| Box::new(errors::malformed(&error)))
    }

    /// The request as it is sent to the active node.
    ///
    /// # Errors
    /// See [`forward::request`].
    pub fn to_forward(&self) -> Result<Request<Body>, hyper::http::Error> {
        let body = body::full(self.body.clone());
        let mut request = forward::request(&self.method, &self.uri, &self.headers, body)?;
        let words = [
            (PRIVATE, self.is_private),
            (ROOT_GENERATION, self.may_generate_root),
        ];
        for (name, is_so) in words {
            if is_so {
                let value = HeaderValue::from_static("true");
                request.headers_mut().insert(name, value);
            }
        }
        Ok(request)
    }
}

/// `curl -d` calls everything a form, so what looks like JSON is JSON.
pub(super) fn is_form(headers: &HeaderMap, body: &[u8]) -> bool {
    let declared = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next())
        .is_some_and(|media| {
            media
                .trim()
                .eq_ignore_ascii_case("application/x-www-form-urlencoded")
        });
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    let first = body.iter().find(|byte| !byte.is_ascii_whitespace());
    declared && !matches!(first, None | Some(b'{' | b'['))
}

/// `X-Vault-Token`, or else `Authorization: Bearer`.
#[must_use]
pub fn token(headers: &HeaderMap) -> Token {
    let direct = headers.get(&TOKEN).map(|value| value.as_bytes());
    let bearer = || {
        let value = headers.get(AUTHORIZATION)?.as_bytes();
        value.strip_prefix(b"Bearer ")
    };
    let bytes = direct.filter(|value| !value.is_empty()).or_else(bearer)?;
    let text = String::from_utf8_lossy(bytes.trim_ascii()).into_owned();
    Some(Zeroizing::new(text)).filter(|token| !token.is_empty())
}

/// Whether a header is set to anything that means yes.
#[must_use]
pub fn flag(headers: &HeaderMap, name: &str) -> bool {
    headers
        .get(name)
        .is_some_and(|value| !matches!(value.as_bytes(), b"" | b"false" | b"0"))
}

/// The namespace asked for, without slashes; the root namespace is `None`.
#[must_use]
pub fn namespace(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(&NAMESPACE)?;
    let name = String::from_utf8_lossy(value.as_bytes());
    let name = name.trim_matches('/');
    (!matches!(name, "" | "root")).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    // A standby of an older version, whose client claims to have its listener's
    // leave.
    #[test]
    fn words_count_only_from_nodes_that_keep_clients_from_saying_them() {
        let mut headers = HeaderMap::new();
        for word in WORDS {
            headers.insert(word, HeaderValue::from_static("true"));
        }
        for is_vouched_for in [true, false] {
            let arrival = Arrival::from_peer(is_vouched_for);
            assert_eq!(arrival.is_private(&headers), is_vouched_for);
            assert_eq!(arrival.may_generate_root(&headers), is_vouched_for);
        }
        let uri = Uri::from_static("/v1/sys/generate-root/attempt");
        let sent = forward::request(&Method::GET, &uri, &headers, body::full(Bytes::new()));
        assert!(sent.unwrap().headers().is_empty());
    }

    #[test]
    fn token_from_either_header() {
        let check = |pairs: &[(&'static str, &'static str)], expected: Option<&str>| {
            let headers: HeaderMap = pairs
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect();
            let found = token(&headers);
            assert_eq!(found.as_ref().map(|token| token.as_str()), expected);
        };
        check(&[], None);
        check(&[("x-vault-token", "a")], Some("a"));
        check(
            &[("x-vault-token", ""), ("authorization", "Bearer b")],
            Some("b"),
        );
        check(
            &[("x-vault-token", "a"), ("authorization", "Bearer b")],
            Some("a"),
        );
        check(&[("authorization", "bearer b")], None);
        check(&[("authorization", "Basic b")], None);
        check(&[("authorization", "Bearer ")], None);
    }
}
