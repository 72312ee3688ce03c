//! Listener settings that apply around the router: before a request reaches it
//! and after it has responded.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::{HeaderMap, Request, StatusCode};
use serde_json::{Map, Value};

use super::body::{Body, full};
use super::complexity::JsonLimits;
use super::entrance::Entrance;
use super::path::{Target, target};
use super::proxy::{ForwardedFor, ProxyProtocol};
use super::reply::{self, Reply};
use super::request::Arrival;
use super::router::is_streamed;
use crate::vault::with_client_address;

/// Optional behaviour of one listener. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListenerOptions {
    pub(crate) proxy_protocol: Option<ProxyProtocol>,
    pub(crate) forwarded_for: Option<ForwardedFor>,
    /// By `default`, a status class such as `4xx`, or a status code.
    pub(crate) response_headers: BTreeMap<String, HeaderMap>,
    pub(crate) require_request_header: bool,
    /// Serves the cluster page at `/ui/`.
    pub(crate) serves_ui: bool,
    pub(crate) hides_replication_status: bool,
    /// Replaces `/v1/sys/metrics` on a listener that serves only metrics.
    pub(crate) metrics_path: Option<String>,
    /// Fields to blank in unauthenticated status responses.
    pub(crate) redacted: Vec<&'static str>,
    pub(crate) json_limits: JsonLimits,
    pub(crate) request_time_max: Option<Duration>,
    pub(crate) write_time_max: Option<Duration>,
}

impl ListenerOptions {
    /// Serves one request. `peer` is the address after the PROXY protocol.
    pub(super) async fn serve(
        &self,
        entrance: &Entrance,
        request: Request<Body>,
        arrival: &Arrival,
        peer: Option<IpAddr>,
    ) -> Reply {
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
        reply
    }

    async fn route(
        &self,
        entrance: &Entrance,
        mut request: Request<Body>,
        arrival: &Arrival,
        peer: Option<IpAddr>,
    ) -> Result<Reply, (StatusCode, String)> {
        let client = match &self.forwarded_for {
            Some(rule) => rule.client(request.headers(), peer),
            None => Ok(peer),
        };
        let client = client.map_err(|text| (StatusCode::BAD_REQUEST, text))?;
        if self.require_request_header
            && request
                .headers()
                .get("x-vault-request")
                .is_none_or(|value| value != "true")
        {
            let text = "missing 'X-Vault-Request' header";
            return Err((StatusCode::PRECONDITION_FAILED, text.into()));
        }
        if let Some(path) = self
            .metrics_path
            .as_ref()
            .filter(|_| arrival.metrics.is_only)
        {
            let query = request.uri().query().unwrap_or_default();
            let uri = format!("/v1/sys/metrics?{query}").parse().ok();
            // Any other path becomes `/`, which such a listener refuses.
            *request.uri_mut() = uri
                .filter(|_| request.uri().path() == path)
                .unwrap_or_default();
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
        let routed = with_client_address(client, entrance.route(request, arrival));
        let reply = match time_max {
            None => routed.await,
            Some(limit) => tokio::time::timeout(limit, routed).await.map_err(|_| {
                let text = format!("outcome unknown: max_request_duration ({limit:?}) exceeded");
                (StatusCode::INTERNAL_SERVER_ERROR, text)
            })?,
        };
        Ok(if redacts {
            self.redact(reply).await
        } else {
            reply
        })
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

fn is_replication_status(path: &str) -> bool {
    matches!(path, "sys/replication/status" | "sys/replication/dr/status")
}

fn is_status(path: &str) -> bool {
    matches!(
        path,
        "sys/health"
            | "sys/seal-status"
            | "sys/unseal"
            | "sys/leader"
            | "sys/storage/raft/join/status"
    )
}
