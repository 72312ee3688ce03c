//! Replies: the envelope, bare objects, errors and redirects, with the headers
//! that every reply of a real server carries.

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Utc};
use holdfast_server::vault::{Encoded, Raw};
use hyper::header::{
    CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, STRICT_TRANSPORT_SECURITY,
};
use hyper::{Response, StatusCode};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::body::{Body, empty, full};
use crate::vault::{self, Shape};

/// Status, body and headers that only http decides.
pub type Reply = Response<Body>;

/// Adds the headers every reply but the first two kinds of refusal has.
pub fn add_common_headers(reply: &mut Reply) {
    let headers = reply.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        STRICT_TRANSPORT_SECURITY,
        HeaderValue::from_static("max-age=31536000; includeSubDomains"),
    );
}

/// An object as it is, without the envelope.
#[must_use]
pub fn bare<T: Serialize>(status: StatusCode, object: &T) -> Reply {
    let mut text = match serde_json::to_vec(object) {
        Ok(text) => text,
        Err(error) => return errors(StatusCode::INTERNAL_SERVER_ERROR, &[error.to_string()]),
    };
    text.push(b'\n');
    typed(status, "application/json", full(text))
}

/// `{"errors":[…]}`.
#[must_use]
pub fn errors(status: StatusCode, texts: &[String]) -> Reply {
    let mut text = json!({ "errors": texts }).to_string();
    text.push('\n');
    typed(status, "application/json", full(text))
}

/// 204; it names a content type all the same.
#[must_use]
pub fn no_content() -> Reply {
    typed(StatusCode::NO_CONTENT, "application/json", empty())
}

/// A body of some type.
#[must_use]
pub fn typed(status: StatusCode, content_type: &'static str, body: Body) -> Reply {
    let mut reply = Response::new(body);
    *reply.status_mut() = status;
    reply
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

/// A body that never ends. nginx would hold its lines back until a buffer is full.
pub(super) fn streamed(content_type: &'static str, body: Body) -> Reply {
    let mut reply = typed(StatusCode::OK, content_type, body);
    (reply.headers_mut()).insert("x-accel-buffering", HeaderValue::from_static("no"));
    reply
}

/// 307 to `location`. `page` adds the little page a browser shows: a cleaned
/// path has it for GET, a redirect to the active node has not.
#[must_use]
pub fn redirect(location: &str, page: bool) -> Reply {
    let mut reply = if page {
        let target = escape_html(location);
        let text = format!("<a href=\"{target}\">Temporary Redirect</a>.\n\n");
        typed(
            StatusCode::TEMPORARY_REDIRECT,
            "text/html; charset=utf-8",
            full(text),
        )
    } else {
        let mut reply = Response::new(empty());
        *reply.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        reply
    };
    match HeaderValue::from_bytes(location.as_bytes()) {
        Ok(location) => {
            reply.headers_mut().insert(LOCATION, location);
            reply
        }
        Err(_) => errors(StatusCode::BAD_REQUEST, &[]),
    }
}

/// A logical reply in the envelope, or 204.
#[must_use]
pub fn logical(response: vault::Response) -> Reply {
    leased(response, "", false)
}

pub(super) fn raw(raw: Raw) -> Reply {
    match StatusCode::from_u16(raw.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR) {
        StatusCode::NO_CONTENT => no_content(),
        status => typed(status, raw.content_type, full(raw.body)),
    }
}

pub(super) fn leased(response: vault::Response, lease_id: &str, renewable: bool) -> Reply {
    let nothing =
        response.data.is_none() && response.auth.is_none() && response.warnings.is_empty();
    let status = match response.status {
        Some(code) => StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        None if nothing => StatusCode::NO_CONTENT,
        None => StatusCode::OK,
    };
    if status == StatusCode::NO_CONTENT {
        return no_content();
    }
    if nothing && response.shape == Shape::Bare && status == StatusCode::NOT_FOUND {
        let mut reply = no_content();
        *reply.status_mut() = status;
        return reply;
    }
    if nothing && status.as_u16() >= 400 {
        return errors(status, &[]);
    }
    if response.shape == Shape::Bare {
        return without_envelope(status, response);
    }
    let copied = match &response.data {
        Some(data) if response.shape == Shape::Repeated => data.clone(),
        _ => Map::new(),
    };
    let envelope = Envelope {
        copied,
        request_id: vault::Exchange::request_id(),
        lease_id,
        renewable,
        lease_duration: response.lease_duration,
        data: response.data,
        wrap_info: None,
        warnings: Some(response.warnings).filter(|warnings| !warnings.is_empty()),
        auth: response.auth,
        mount_type: vault::Exchange::mount_type(),
    };
    bare(status, &envelope)
}

/// The same envelope around data that is already JSON.
pub(super) fn encoded(response: &Encoded) -> Reply {
    let mut text = Vec::with_capacity(response.data.len() + 224);
    text.extend_from_slice(br#"{"request_id":""#);
    text.extend_from_slice(vault::Exchange::request_id().as_bytes());
    text.extend_from_slice(br#"","lease_id":"","renewable":false,"lease_duration":"#);
    serde_json::to_writer(&mut text, &response.lease_duration).expect("numbers always encode");
    text.extend_from_slice(br#","data":"#);
    text.extend_from_slice(response.data.trim_ascii_end());
    text.extend_from_slice(b",\"wrap_info\":null,\"warnings\":null,\"auth\":null");
    if let Some(kind) = vault::Exchange::mount_type() {
        text.extend(
            [r#","mount_type":""#, kind, "\""]
                .iter()
                .flat_map(|it| it.bytes()),
        );
    }
    text.extend_from_slice(b"}\n");
    typed(StatusCode::OK, "application/json", full(text))
}

fn without_envelope(status: StatusCode, response: vault::Response) -> Reply {
    let mut fields = response.data.unwrap_or_default();
    if !response.warnings.is_empty() {
        fields.insert("warnings".to_owned(), json!(response.warnings));
    }
    bare(status, &fields)
}

/// `data` of a help request, without the envelope.
#[must_use]
pub fn help(response: vault::Response) -> Reply {
    bare(StatusCode::OK, &response.data.unwrap_or_default())
}

/// Between nodes: the forwarded request was certainly not executed.
pub const NOT_DONE: HeaderName = HeaderName::from_static("x-holdfast-not-done");

#[derive(Serialize)]
struct Envelope<'a> {
    #[serde(flatten)]
    copied: Map<String, Value>,
    request_id: String,
    lease_id: &'a str,
    renewable: bool,
    lease_duration: u64,
    data: Option<Map<String, Value>>,
    wrap_info: Option<Value>,
    warnings: Option<Vec<String>>,
    auth: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mount_type: Option<&'static str>,
}

fn escape_html(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&#34;"),
            '\'' => escaped.push_str("&#39;"),
            other => escaped.push(other),
        }
    }
    escaped
}

/// `2026-11-23T02:51:41.655855653Z`; trailing zeros of the fraction are cut.
#[must_use]
pub fn rfc3339(time: SystemTime) -> String {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = i64::try_from(since.as_secs()).unwrap_or(i64::MAX);
    let time = DateTime::from_timestamp(seconds, 0).unwrap_or(DateTime::<Utc>::MAX_UTC);
    let fraction = format!(".{:09}", since.subsec_nanos());
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!("{}{fraction}Z", time.format("%Y-%m-%dT%H:%M:%S"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn rfc3339_known_instants() {
        for (seconds, nanoseconds, text) in [
            (0, 0, "1970-01-01T00:00:00Z"),
            (951_782_400, 0, "2000-02-29T00:00:00Z"),
            (1_795_402_301, 655_855_653, "2026-11-23T02:51:41.655855653Z"),
            (1_795_402_301, 650_000_000, "2026-11-23T02:51:41.65Z"),
            (4_107_542_399, 0, "2100-02-28T23:59:59Z"),
            (4_107_542_400, 0, "2100-03-01T00:00:00Z"),
        ] {
            let time = UNIX_EPOCH + Duration::new(seconds, nanoseconds);
            assert_eq!(rfc3339(time), text);
        }
    }

    #[tokio::test]
    async fn encoded_data_has_the_same_envelope() {
        use http_body_util::BodyExt;
        let response = Encoded {
            data: b"{\"a\":[1.0,\"b\"]}\n".to_vec().into(),
            lease_duration: 7,
        };
        let both = async { [encoded(&response), logical(response.decode().unwrap())] };
        let exchange = std::sync::Arc::<vault::Exchange>::default();
        exchange.mount_type.get_or_init(|| "kv");
        let [one, other] = vault::Exchange::scope(Some(exchange), both).await;
        assert_eq!(
            (one.status(), one.headers()),
            (other.status(), other.headers())
        );
        let text = async |reply: Reply| reply.collect().await.unwrap().to_bytes();
        assert_eq!(text(one).await, text(other).await);
    }

    #[test]
    fn logical_statuses() {
        let data = || json!({"a": 1}).as_object().cloned();
        let check = |response, status: u16| assert_eq!(logical(response).status(), status);
        check(vault::Response::default(), 204);
        check(
            vault::Response {
                data: data(),
                ..Default::default()
            },
            200,
        );
        check(
            vault::Response {
                warnings: vec!["w".into()],
                ..Default::default()
            },
            200,
        );
        check(
            vault::Response {
                data: data(),
                status: Some(404),
                ..Default::default()
            },
            404,
        );
        check(
            vault::Response {
                status: Some(404),
                ..Default::default()
            },
            404,
        );
    }
}
