//! The routes that describe the node which receives them.

mod host;
mod in_flight;
mod logs;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_server::vault::{Diagnostic, RequestContext, diagnostics};
use http_body_util::{BodyExt, StreamBody};
use hyper::StatusCode;
use hyper::body::Frame;
use serde_json::{Map, Value};
use tracing::Level;

use super::errors::{self, Spelling};
use super::reply::{self, Reply};
use super::request::{Arrival, Call, token};
use super::router::{Router, wrong_method};
use super::service::{Token, VaultService, text};
use crate::vault::{Method, Response, VaultError};
pub(super) use in_flight::Requests;
pub(crate) use logs::{Logs, Origin, level_named};

/// How soon a log stream notices that its token is revoked, or that the node is sealed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What only the program knows about its node. A router in a library has none of it.
pub(crate) struct Process {
    pub(crate) logs: Arc<Logs>,
    /// The settings that hold no secret.
    pub(crate) configuration: Value,
    pub(crate) data_directory: Option<PathBuf>,
}

pub(super) async fn serve(
    router: &Router,
    kind: Diagnostic,
    name: &str,
    call: Call,
    arrival: &Arrival,
) -> Reply {
    let method = match (call.method.as_str(), kind) {
        (_, Diagnostic::Subscribe) => {
            let served = super::events::serve(router, name, call).await;
            return served.unwrap_or_else(|error| errors::reply(&error, Spelling::Logical));
        }
        ("GET", _) => Method::Read,
        ("PUT" | "POST", Diagnostic::Loggers) => Method::Update,
        ("DELETE", Diagnostic::Loggers) => Method::Delete,
        _ => return wrong_method(),
    };
    let call = match call.buffer(arrival).await {
        Ok(call) => call,
        Err(error) => return errors::unread(&error),
    };
    let body = match call.object() {
        Ok(body) => body.unwrap_or_default(),
        Err(refusal) => return router.refuse(&call.method, &call.headers, refusal).await,
    };
    let served = async {
        let (token, vault) = (token(&call.headers), router.vault.as_vault());
        let vault = vault.ok_or(VaultError::UnsupportedPath)?;
        let context = diagnostics::authorize(vault, text(&token), method, &body).await?;
        if call.headers.contains_key("x-vault-wrap-ttl") {
            let text = "diagnostic responses cannot be wrapped";
            return Err(VaultError::BadRequest(text.to_owned()));
        }
        let process = || router.process.get().ok_or(VaultError::UnsupportedPath);
        match kind {
            Diagnostic::Subscribe => Err(VaultError::UnsupportedOperation),
            Diagnostic::Events => Ok(data(diagnostics::events(vault)?, Vec::new())),
            Diagnostic::InFlight => Ok(reply::bare(StatusCode::OK, &router.requests.list())),
            Diagnostic::Configuration => {
                let mut configuration = process()?.configuration.clone();
                configuration["log_level"] = name_of(process()?.logs.configured()).into();
                Ok(data(configuration, Vec::new()))
            }
            Diagnostic::Host => {
                let directory = process()?.data_directory.clone();
                let described = tokio::task::spawn_blocking(|| host::describe(directory)).await;
                let internal =
                    |error: tokio::task::JoinError| VaultError::Internal(error.to_string());
                let (host, warnings) = described.map_err(internal)?;
                Ok(data(host, warnings))
            }
            Diagnostic::Loggers => loggers(&process()?.logs, method, name, &body),
            Diagnostic::Monitor => {
                let query = call.uri.query().unwrap_or_default();
                let client = (Arc::clone(&router.vault), context, token);
                monitor(&process()?.logs, query, client)
            }
        }
    };
    (served.await).unwrap_or_else(|error| errors::reply(&error, Spelling::Logical))
}

fn data(mut value: Value, warnings: Vec<String>) -> Reply {
    reply::logical(Response {
        data: value.as_object_mut().map(std::mem::take),
        warnings,
        ..Response::default()
    })
}

fn name_of(level: Level) -> String {
    level.as_str().to_lowercase()
}

/// An empty `name` selects every logger.
fn loggers(
    logs: &Logs,
    method: Method,
    name: &str,
    body: &Map<String, Value>,
) -> Result<Reply, VaultError> {
    let mut levels = logs.levels();
    levels.retain(|logger, _| name.is_empty() || *logger == name);
    let bad = |text| Err(VaultError::BadRequest(text));
    let level = match (method, body.get("level").and_then(Value::as_str)) {
        (Method::Read, _) => {
            let levels = levels.into_iter().map(|(name, it)| (name, name_of(it)));
            return Ok(data(levels.collect(), Vec::new()));
        }
        (Method::Delete, _) => None,
        (_, None | Some("")) => return bad("level is required".to_owned()),
        (_, Some(text)) if level_named(text).is_none() => {
            return bad(format!("invalid level provided: unknown log level: {text}"));
        }
        (_, Some(text)) => level_named(text),
    };
    if levels.is_empty() {
        return bad(format!("logger {name:?} not found"));
    }
    let logger = if name.is_empty() { "all" } else { name };
    let shown = name_of(level.unwrap_or(logs.configured()));
    tracing::warn!(logger, level = shown, "a request changed the log level");
    logs.override_levels(levels.into_keys(), level);
    Ok(reply::no_content())
}

fn monitor(
    logs: &Arc<Logs>,
    query: &str,
    (vault, context, token): (Arc<dyn VaultService>, RequestContext, Token),
) -> Result<Reply, VaultError> {
    let query = super::urlencoded::query(query);
    let parameter = |name| {
        query
            .get(name)
            .map(String::as_str)
            .filter(|it| !it.is_empty())
    };
    let bad = |text: &str| VaultError::BadRequest(text.to_owned());
    let level = level_named(parameter("log_level").unwrap_or("info"));
    let level = level.ok_or_else(|| bad("unknown log level"))?;
    let is_json = match parameter("log_format").map(str::to_lowercase).as_deref() {
        None | Some("standard") => false,
        Some("json") => true,
        Some(_) => return Err(bad("unknown log format")),
    };
    let mut monitor = logs.monitor(level, is_json)?;
    let (sender, mut receiver) = tokio::sync::mpsc::channel::<Bytes>(1);
    // A task, so that a client that stops reading does not stop the checks.
    tokio::spawn(async move {
        let is_allowed = async || match vault.as_vault() {
            Some(vault) => (diagnostics::reauthorize(vault, &context, text(&token)).await).is_ok(),
            None => false,
        };
        tokio::select! {
            () = sender.closed() => {}
            () = async {
                while let Some(line) = monitor.next().await && sender.send(line).await.is_ok() {}
            } => {}
            () = async {
                tokio::time::sleep(RECHECK_INTERVAL).await;
                while is_allowed().await {
                    tokio::time::sleep(RECHECK_INTERVAL).await;
                }
            } => {}
        }
    });
    let frames = futures_util::stream::poll_fn(move |context| {
        let line = receiver.poll_recv(context);
        line.map(|line| line.map(|line| Ok(Frame::data(line))))
    });
    let body = StreamBody::new(frames).boxed_unsync();
    Ok(reply::streamed("text/plain; charset=utf-8", body))
}
