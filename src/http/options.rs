//! Listener settings that apply around the router: before a request reaches it
//! and after it has responded.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use holdfast_server::vault::REQUIRES_TOKEN;
use holdfast_server::vault::{ClientChain, with_client};
use http_body_util::BodyExt;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Method, Request, StatusCode};
use serde_json::{Map, Value};

use super::body::{Body, empty, full};
use super::complexity::JsonLimits;
use super::entrance::Entrance;
use super::path::{Target, target};
use super::proxy::{ForwardedFor, ProxyProtocol};
use super::reply::{self, Reply};
use super::request::Arrival;
use super::router::is_streamed;
use crate::ui::{self, Asset};
use crate::vault::Endpoint;

/// Optional behaviour of one listener. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListenerOptions {
    pub(crate) proxy_protocol: Option<ProxyProtocol>,
    pub(crate) forwarded_for: Option<ForwardedFor>,
    /// By `default`, a status class such as `4xx`, or a status code.
    pub(crate) response_headers: BTreeMap<String, HeaderMap>,
    pub(crate) require_request_header: bool,
    /// Serves the web UI at `/ui/`.
    pub(crate) serves_ui: bool,
    pub(crate) hides_replication_status: bool,
    /// Generating a DR operation token needs a token.
    pub(crate) closes_dr_routes: bool,
    /// Replaces `/v1/sys/metrics` on a listener that serves only metrics.
    pub(crate) metrics_path: Option<String>,
    /// Fields to blank in unauthenticated status responses.
    pub(crate) redacted: Vec<&'static str>,
    pub(crate) json_limits: JsonLimits,
    pub(crate) request_time_max: Option<Duration>,
    pub(crate) write_time_max: Option<Duration>,
}

/// The other end of a connection.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) address: Option<IpAddr>,
    pub(super) chain: Option<ClientChain>,
}

impl ListenerOptions {
    /// Serves one request. `peer` is the address after the PROXY protocol.
    pub(super) async fn serve(
        &self,
        entrance: &Entrance,
        request: Request<Body>,
        arrival: &Arrival,
        peer: Peer,
    ) -> Reply {
        let is_page = self.is_page(&request, arrival);
        let asset = is_page.then(|| Asset::at(request.uri().path())).flatten();
        let routed = self.route(entrance, request, arrival, peer).await;
        let mut reply = routed.unwrap_or_else(|(status, text)| {
            let mut refusal = reply::errors(status, &[text]);
            reply::add_common_headers(&mut refusal);
            refusal
        });
        if !self.response_headers.is_empty() {
            let status = reply.status();
            let class = format!("{}xx", status.as_u16() / 100);
            for selector in ["default", &class, status.as_str()] {
                if let Some(headers) = self.response_headers.get(selector) {
                    reply.headers_mut().extend(headers.clone());
                }
            }
        }
        // After the custom headers, which must neither weaken nor break the page.
        if let Some(asset) = asset.filter(|_| reply.status().is_success()) {
            reply.headers_mut().extend(asset.headers());
        }
        reply
    }

    /// Whether the request is for a file of the web UI, or a path that redirects to it.
    fn is_page(&self, request: &Request<Body>, arrival: &Arrival) -> bool {
        let path = request.uri().path();
        self.serves_ui
            && !arrival.metrics.is_only
            && matches!(*request.method(), Method::GET | Method::HEAD)
            && (matches!(path, "/" | "/ui") || Asset::at(path).is_some())
    }

    async fn route(
        &self,
        entrance: &Entrance,
        mut request: Request<Body>,
        arrival: &Arrival,
        peer: Peer,
    ) -> Result<Reply, (StatusCode, String)> {
        let client = match &self.forwarded_for {
            Some(rule) => rule.client(request.headers(), peer.address),
            None => Ok(peer.address),
        };
        let client = client.map_err(|text| (StatusCode::BAD_REQUEST, text))?;
        // A browser cannot add `X-Vault-Request` when it loads a page.
        if self.is_page(&request, arrival) {
            return Ok(page(&request));
        }
        if self.require_request_header
            && request
                .headers()
                .get("x-vault-request")
                .is_none_or(|value| value != "true")
        {
            let text = "missing 'X-Vault-Request' header";
            return Err((StatusCode::PRECONDITION_FAILED, text.into()));
        }
        if arrival.metrics.is_only {
            self.alias_metrics_path(&mut request);
        }
        if self.closes_dr_routes {
            let value = HeaderValue::from_static("true");
            request.headers_mut().insert(REQUIRES_TOKEN, value);
        }
        if self.json_limits != JsonLimits::default() {
            request.extensions_mut().insert(self.json_limits);
        }
        let path = request.uri().path();
        let path_is = |test: fn(&str) -> bool| match target(path) {
            Target::Api(path) => test(&path),
            _ => false,
        };
        if self.hides_replication_status && path_is(is_replication_status) {
            return Err((StatusCode::NOT_FOUND, "unsupported path".into()));
        }
        let redacts =
            !self.redacted.is_empty() && (path_is(is_status) || path_is(is_replication_status));
        let time_max = self.request_time_max.filter(|_| !path_is(is_streamed));
        // Boxed here, this large future is not copied with each of the futures around it.
        let routed = with_client(
            client,
            peer.chain,
            Box::pin(entrance.route(request, arrival)),
        );
        let reply = match time_max {
            None => routed.await,
            Some(limit) => tokio::time::timeout(limit, routed).await.map_err(|_| {
                let text = format!("outcome unknown: max_request_duration ({limit:?}) exceeded");
                (StatusCode::INTERNAL_SERVER_ERROR, text)
            })?,
        };
        Ok(if redacts {
            Box::pin(self.redact(reply)).await
        } else {
            reply
        })
    }

    fn alias_metrics_path(&self, request: &mut Request<Body>) {
        let Some(path) = &self.metrics_path else {
            return;
        };
        let query = request.uri().query().unwrap_or_default();
        let uri = format!("/v1/sys/metrics?{query}").parse().ok();
        // Any other path becomes `/`, which such a listener refuses.
        *request.uri_mut() = uri
            .filter(|_| request.uri().path() == path)
            .unwrap_or_default();
    }

    async fn redact(&self, reply: Reply) -> Reply {
        let (head, body) = reply.into_parts();
        let bytes = body.collect().await.unwrap_or_default().to_bytes();
        let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&bytes) else {
            return Reply::from_parts(head, full(bytes));
        };
        self.blank(&mut fields);
        Reply::from_parts(head, full(format!("{}\n", Value::Object(fields))))
    }

    fn blank(&self, fields: &mut Map<String, Value>) {
        for name in &self.redacted {
            match fields.get_mut(*name) {
                Some(Value::String(text)) => text.clear(),
                Some(Value::Array(items)) => items.clear(),
                _ => {}
            }
        }
        fields
            .values_mut()
            .filter_map(Value::as_object_mut)
            .for_each(|nested| self.blank(nested));
    }
}

fn page(request: &Request<Body>) -> Reply {
    let mut reply = match Asset::at(request.uri().path()) {
        Some(_) if request.method() == Method::HEAD => Reply::new(empty()),
        Some(asset) => Reply::new(full(asset.text)),
        None => reply::redirect(ui::ROOT, false),
    };
    reply::add_common_headers(&mut reply);
    reply
}

fn is_replication_status(path: &str) -> bool {
    matches!(path, "sys/replication/status" | "sys/replication/dr/status")
}

fn is_status(path: &str) -> bool {
    Endpoint::is_at(path, Endpoint::is_redacted)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use hyper::header::{CONTENT_SECURITY_POLICY, X_FRAME_OPTIONS};

    use super::*;
    use crate::http::entrance::Before;
    use crate::http::fake::{FakeVault, Nowhere, Role, ask, bind, router, serve_on};
    use crate::http::server::Limits;

    #[tokio::test]
    async fn page_loads_on_a_strict_listener_while_storage_opens() {
        let custom = HeaderMap::from_iter([
            (CONTENT_SECURITY_POLICY, HeaderValue::from_static("custom")),
            (X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
        ]);
        let options = ListenerOptions {
            serves_ui: true,
            require_request_header: true,
            response_headers: [("default".to_owned(), custom)].into(),
            ..ListenerOptions::default()
        };
        let router = router(&FakeVault::playing(Role::Active), Nowhere);
        let entrance = Entrance::before(Before {
            identity: router.identity.clone(),
            initialized: true,
            board: Arc::default(),
            hold_time_max: Duration::ZERO,
            begun: Instant::now(),
        });
        let listener = bind(Limits::default()).await.with_options(options);
        let server = serve_on(listener, entrance);
        for (line, status) in [
            ("GET /", 307),
            ("GET /ui", 307),
            ("GET /ui/", 200),
            ("HEAD /ui/", 200),
            ("GET /ui/main.js", 200),
            ("GET /ui/vault/auth/a/b/oidc/callback?code=c", 200),
            ("GET /ui/vault/auth/oidc/callback", 412),
            ("POST /ui/", 412),
            ("GET /ui/mod.rs", 412),
            ("GET /ui/../v1/sys/health", 412),
            ("GET /v1/sys/health", 412),
        ] {
            let reply = ask(server.address, line, "", b"").await;
            assert_eq!(reply.status, status, "{line}");
            assert_eq!(reply.header("x-frame-options"), Some("DENY"), "{line}");
            let policy = reply.header("content-security-policy").unwrap();
            let is_strict = policy.starts_with("default-src 'none'");
            assert_eq!(is_strict, status == 200, "{line}");
        }
    }
}
