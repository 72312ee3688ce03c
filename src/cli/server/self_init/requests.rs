//! Sends the configured requests through a router, with the checks and audit records of a client's.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::FutureExt;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::Failure;
use super::evaluation::{History, Pipes, leaves};
use crate::config::initialize::{OPERATIONS, Step, method_of};
use crate::http::{Arrival, Body, Router};
use crate::vault::with_client_address;

/// The default of `max_request_duration`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// Runs all steps, and returns the requests that succeeded.
pub(super) async fn run(
    router: &Router,
    steps: &[Arc<Step>],
    pipes: &Pipes,
    root_token: &str,
) -> Result<Vec<Value>, Failure> {
    let (mut history, mut succeeded) = (History::default(), Vec::new());
    history.pipes = Arc::clone(pipes);
    for step in steps {
        let (name, own) = (step.name.as_str(), Arc::clone(step));
        let summary = format!("request {name:?} could not be sent");
        let evaluating = spawn_blocking(move || (history.evaluate(&own), history));
        let request;
        (request, history) = evaluating.await.map_err(Failure::of(&summary))?;
        let request = request.map_err(anyhow::Error::msg);
        let Some(request) = request.map_err(Failure::of(&summary))? else {
            continue;
        };
        let sent = send(router, &request, root_token).await;
        let (status, response) = sent.map_err(Failure::of(&summary))?;
        let mut warnings = std::mem::take(&mut history.warnings);
        let redact = |text: &String| history.redact(&request, text);
        warnings.extend(leaves(&response["warnings"]).iter().map(redact));
        let detail = redact(&leaves(&response["errors"]).join("; "));
        // As in OpenBao, a read that finds nothing has not failed.
        let is_read = matches!(
            request["operation"].as_str(),
            Some("read" | "list" | "scan")
        );
        if status.is_success() || is_read && status == StatusCode::NOT_FOUND && detail.is_empty() {
            history.steps[name]["response"] = response;
            succeeded.push(request);
        } else if request["allow_failure"] == true {
            warnings.push(format!("it failed, which allow_failure permits: {detail}"));
        } else {
            warnings.insert(0, detail);
            let summary = format!("request {name:?} got status {}", status.as_u16());
            let detail = warnings.join("; ");
            return Err(Failure { summary, detail });
        }
        for warning in warnings {
            tracing::warn!(request = name, warning, "self-initialization");
        }
    }
    Ok(succeeded)
}

pub(super) async fn revoke(router: &Router, root_token: &str) -> Result<(), Failure> {
    let revoke = json!({"operation": "update", "path": "auth/token/revoke-self"});
    match send(router, &revoke, root_token).await {
        // One of the requests may have revoked it.
        Ok((StatusCode::NO_CONTENT | StatusCode::FORBIDDEN, _)) => Ok(()),
        Ok((status, response)) => Err(anyhow!("{status}: {}", response["errors"])),
        Err(error) => Err(error),
    }
    .map_err(Failure::of("the root token was not revoked"))
}

/// Its errors quote nothing of the request.
pub(crate) async fn send(
    router: &Router,
    request: &Value,
    root_token: &str,
) -> anyhow::Result<(StatusCode, Value)> {
    let request = to_http(request, root_token)?;
    let exchange = async {
        let response = router.route(request, &Arrival::default()).await;
        let (status, body) = (response.status(), response.into_body());
        let body = Limited::new(body, RESPONSE_BYTES_MAX)
            .collect()
            .boxed()
            .await;
        let body = body.map_err(|error| anyhow!("failed to read the response: {error}"))?;
        Ok((
            status,
            serde_json::from_slice(&body.to_bytes()).unwrap_or_default(),
        ))
    };
    let exchange = with_client_address(Some(Ipv4Addr::LOCALHOST.into()), exchange);
    (tokio::time::timeout(REQUEST_TIMEOUT, exchange).await).context("no response in time")?
}

fn to_http(request: &Value, root_token: &str) -> anyhow::Result<Request<Body>> {
    let method = method_of(&request["operation"]);
    let method = method.with_context(|| format!("operation: expected {OPERATIONS}"))?;
    let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let pairs = |key: &str| {
        let map = request[key].as_object().into_iter().flatten();
        map.flat_map(|(name, value)| leaves(value).into_iter().map(move |it| (name, it)))
    };
    let path = request["path"].as_str().unwrap_or_default();
    let (mut uri, mut body) = (
        format!("/v1/{}", encode(path).replace("%2F", "/")),
        String::new(),
    );
    if !matches!(method, Method::PUT | Method::PATCH) {
        let query = pairs("data").map(|(name, it)| [encode(name), encode(&it)].join("="));
        uri = format!("{uri}?{}", Vec::from_iter(query).join("&"));
    } else if let Some(data) = request.get("data") {
        body = data.to_string();
    }
    let mut builder = Request::builder().uri(uri);
    if method == Method::PATCH {
        builder = builder.header("content-type", "application/merge-patch+json");
    }
    builder = builder.header(
        "x-vault-token",
        request["token"].as_str().unwrap_or(root_token).as_bytes(),
    );
    builder = pairs("headers").fold(builder, |builder, (name, it)| {
        builder.header(name, it.as_bytes())
    });
    let body = Full::from(body).map_err(Into::into).boxed_unsync();
    (builder.method(method).body(body)).context("the path, the token or a header is invalid")
}
