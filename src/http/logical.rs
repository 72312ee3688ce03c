//! Everything that is routed to an engine: verb to operation, body to object,
//! reply to envelope.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_server::vault::Output;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderName};
use serde_json::{Map, Value};

use super::errors::{self, Spelling};
use super::reply::{self, Reply};
use super::request::{Arrival, BufferedCall, Call, token};
use super::router::{Router, wrong_method};
use super::uncancelled::Uncancelled;
use super::urlencoded;
use crate::vault::{self, Method, Request};

pub(super) async fn serve(router: &Router, call: Call, arrival: &Arrival) -> Reply {
    let operation = match Operation::parse(&call) {
        Ok(operation) => operation,
        Err(refusal) => return router.refuse(&call.method, &call.headers, refusal).await,
    };
    let call = match call.buffer(arrival).await {
        Ok(call) => call,
        Err(error) => return errors::unread(&error),
    };
    let mut body = match operation.body(&call) {
        Ok(body) => Some(body),
        Err(refusal) => return router.refuse(&call.method, &call.headers, refusal).await,
    };
    let attempt = || {
        // The first attempt takes the decoded body; another decodes anew.
        let body = match body.take() {
            Some(body) => body,
            None => operation.body(&call).unwrap_or_default(),
        };
        let request = operation.request(&call, body, arrival.forwarded);
        let served = Uncancelled::new(Arc::clone(&router.vault).serve(request));
        let (method, is_head) = (operation.method, call.method == hyper::Method::HEAD);
        async move {
            let response = match served.await? {
                Output::Encoded(encoded) => return Ok(reply::encoded(&encoded)),
                Output::Raw(mut raw) if is_head && raw.status == StatusCode::NO_CONTENT => {
                    raw.status = StatusCode::OK.as_u16();
                    return Ok(reply::raw(raw));
                }
                Output::Raw(raw) => return Ok(reply::raw(raw)),
                Output::Leased(response, id, renewable) => {
                    return Ok(reply::leased(response, &id, renewable));
                }
                Output::Decoded(response) => response,
            };
            Ok(match method {
                Method::Help => reply::help(response),
                Method::List if is_long_list(&response) => {
                    tokio::task::spawn_blocking(|| reply::logical(response))
                        .await
                        .map_err(|_| vault::VaultError::Sealed)?
                }
                _ => reply::logical(response),
            })
        }
    };
    router
        .answer(&call, arrival, Spelling::Logical, attempt)
        .await
}

/// Headers that are also query parameters: from which loaded snapshot a secret
/// is recovered, and where it was there.
static RECOVERY_HEADERS: [(HeaderName, &str); 2] = [
    (
        HeaderName::from_static("x-vault-recover-snapshot-id"),
        "recover_snapshot_id",
    ),
    (
        HeaderName::from_static("x-vault-recover-source-path"),
        "recover_source_path",
    ),
];
const OCSP: &str = "application/ocsp-request";
/// The one logical path that serves HEAD, with 200 where GET has 204 (RFC 8555, section 7.2). The
/// request loses its token, so that it reads no secret of that name.
const ACME_NONCE: &str = "/acme/new-nonce";
static WRAP_TTL: HeaderName = HeaderName::from_static("x-vault-wrap-ttl");

/// A verb and a query, understood.
#[derive(Debug)]
struct Operation {
    method: Method,
    path: String,
    query: BTreeMap<String, String>,
    wrap_ttl: Option<Duration>,
}

impl Operation {
    fn parse(call: &Call) -> Result<Self, Box<Reply>> {
        let mut query = urlencoded::query(call.uri.query().unwrap_or_default());
        // A request has few headers, so one pass is cheaper than three lookups.
        let mut wraps = false;
        for name in call.headers.keys() {
            wraps |= name == WRAP_TTL;
            if let Some((_, parameter)) = RECOVERY_HEADERS.iter().find(|(it, _)| it == name) {
                let value = String::from_utf8_lossy(call.headers[name].as_bytes());
                query.insert((*parameter).to_owned(), value.into_owned());
            }
        }
        let recovers = query
            .get(RECOVERY_HEADERS[0].1)
            .is_some_and(|id| !id.is_empty());
        let method = match call.method.as_str() {
            // With any verb: `DELETE …?help=1` must not delete.
            _ if asks_for_help(call) => {
                query.remove("help");
                Method::Help
            }
            verb @ ("GET" | "LIST" | "SCAN") => read_method(verb, &mut query)?,
            "RECOVER" => Method::Recover,
            "PUT" | "POST" if recovers => Method::Recover,
            "PUT" | "POST" => Method::Update,
            "DELETE" => Method::Delete,
            "PATCH" => {
                check_patch_type(call)?;
                Method::Patch
            }
            "HEAD" if call.path.ends_with(ACME_NONCE) => Method::Read,
            "HEAD" | "OPTIONS" => {
                let text = "cannot handle internal-only request operation";
                return Err(refusal(StatusCode::BAD_REQUEST, Some(text)));
            }
            _ => return Err(Box::new(wrong_method())),
        };
        let wrap_ttl = if wraps { wrap_ttl(call)? } else { None };
        let mut path = call.path.clone();
        if method == Method::List && !path.ends_with('/') {
            path.push('/');
        }
        Ok(Self {
            method,
            path,
            query,
            wrap_ttl,
        })
    }

    fn body(&self, call: &BufferedCall) -> Result<Option<Map<String, Value>>, Box<Reply>> {
        match self.method {
            // The one request that is not JSON. Its handler gets it as a GET would send it.
            Method::Update if call.headers.get(CONTENT_TYPE).is_some_and(|it| it == OCSP) => {
                let request = STANDARD.encode(&call.body).into();
                Ok(Some(Map::from_iter([("req".to_owned(), request)])))
            }
            Method::Update | Method::Patch => call.object(),
            _ => Ok(None),
        }
    }

    fn request(
        &self,
        call: &BufferedCall,
        body: Option<Map<String, Value>>,
        forwarded: bool,
    ) -> Request {
        Request {
            method: self.method,
            path: self.path.clone(),
            query: self.query.clone(),
            body,
            token: token(&call.headers).filter(|_| call.method != hyper::Method::HEAD),
            forwarded,
            is_private: call.is_private,
            may_generate_root: call.may_generate_root,
            wrap_ttl: self.wrap_ttl,
        }
    }
}

/// A scan becomes a list with `scan=true`; no other list has that parameter.
fn read_method(verb: &str, query: &mut BTreeMap<String, String>) -> Result<Method, Box<Reply>> {
    let flag = |name: &str| match query.get(name).filter(|text| !text.is_empty()) {
        Some(text) => urlencoded::boolean(text),
        None => Some(false),
    };
    match (verb, flag("list"), flag("scan")) {
        ("LIST", ..) | ("GET", Some(true), Some(false)) => query.remove("scan"),
        ("SCAN", ..) | ("GET", Some(false), Some(true)) => {
            query.insert("scan".into(), "true".into())
        }
        (_, Some(false), Some(false)) => return Ok(Method::Read),
        _ => return Err(refusal(StatusCode::BAD_REQUEST, None)),
    };
    query.remove("list");
    Ok(Method::List)
}

/// Whether encoding the response would hold up other requests on this thread.
fn is_long_list(response: &vault::Response) -> bool {
    let keys = response.data.as_ref().and_then(|data| data.get("keys"));
    keys.and_then(Value::as_array)
        .is_some_and(|keys| 1000 < keys.len())
}

pub(super) fn asks_for_help(call: &Call) -> bool {
    let query = urlencoded::query(call.uri.query().unwrap_or_default());
    query.get("help").is_some_and(|help| !help.is_empty())
}

fn check_patch_type(call: &Call) -> Result<(), Box<Reply>> {
    const MERGE_PATCH: &str = "application/merge-patch+json";
    let value = call
        .headers
        .get(CONTENT_TYPE)
        .map(|value| String::from_utf8_lossy(value.as_bytes()));
    let media = value
        .as_deref()
        .and_then(|value| value.split(';').next())
        .map(|media| media.trim().to_ascii_lowercase())
        .unwrap_or_default();
    match media.as_str() {
        MERGE_PATCH => Ok(()),
        "" => Err(refusal(
            StatusCode::BAD_REQUEST,
            Some("mime: no media type"),
        )),
        other => {
            let text = format!("PATCH requires Content-Type of {MERGE_PATCH}, provided {other}");
            Err(refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE, Some(&text)))
        }
    }
}

/// For how long the reply is to be kept for somebody else.
fn wrap_ttl(call: &Call) -> Result<Option<Duration>, Box<Reply>> {
    let Some(asked) = call.headers.get(&WRAP_TTL) else {
        return Ok(None);
    };
    let asked = String::from_utf8_lossy(asked.as_bytes());
    let format = call.headers.get("x-vault-wrap-format");
    let bad = |text: &str| refusal(StatusCode::BAD_REQUEST, Some(text));
    let ttl = vault::wrap_ttl(&asked).map_err(|text| bad(&text))?;
    if ttl.is_some() && format.is_some_and(|format| format == "jwt") {
        return Err(bad("the jwt wrap format is not supported"));
    }
    Ok(ttl)
}

fn refusal(status: StatusCode, text: Option<&str>) -> Box<Reply> {
    let texts: Vec<String> = text.map(str::to_owned).into_iter().collect();
    Box::new(reply::errors(status, &texts))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::body::empty;

    #[test]
    fn snapshot_named_in_query_or_header_makes_a_write_a_recovery() {
        let header = "X-Vault-Recover-Snapshot-Id";
        for (verb, query, header, method) in [
            ("PUT", "", "", Method::Update),
            ("PUT", "?recover_snapshot_id=a", "", Method::Recover),
            ("PUT", "?recover_snapshot_id=", "", Method::Update),
            ("POST", "", header, Method::Recover),
            ("RECOVER", "", header, Method::Recover),
            ("GET", "", header, Method::Read),
            ("LIST", "?read_snapshot_id=a", "", Method::List),
            ("PUT", "?read_snapshot_id=a", "", Method::Update),
        ] {
            let mut request = hyper::Request::builder()
                .method(verb)
                .uri(format!("/v1/kv/x{query}"));
            if !header.is_empty() {
                request = request.header(header, "a");
                request = request.header("X-Vault-Recover-Source-Path", "kv/y");
            }
            let call = Call::new(request.body(empty()).unwrap(), "kv/x".to_owned());
            let operation = Operation::parse(&call).unwrap();
            assert_eq!(operation.method, method, "{verb} {query} {header}");
            if !header.is_empty() {
                assert_eq!(operation.query["recover_snapshot_id"], "a");
                assert_eq!(operation.query["recover_source_path"], "kv/y");
            }
        }
    }
}
