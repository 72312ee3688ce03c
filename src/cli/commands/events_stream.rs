//! A subscription to `sys/events/subscribe` that resumes from its cursor when a connection ends.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::call::uri;
use super::errors::Attempt;
use crate::cli::client::{Client, Refused, one_line};
use crate::cli::output::cell;

pub(super) struct Subscription<'a> {
    client: &'a Client,
    path: String,
    /// `after` is the cursor of the last complete message.
    query: Value,
    body: Incoming,
    unread: Vec<u8>,
    /// The cursor was refused, so the next message is a `reset`.
    has_gap: bool,
    /// The server has said that the token can receive no event.
    pub has_warned: bool,
}

/// The busiest node reports progress every 17 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const LINE_BYTES_MAX: usize = 1 << 20;

impl<'a> Subscription<'a> {
    /// Does not retry, so that a wrong address fails at once. With `resets_if_gone`, a cursor that
    /// the node refuses is no error.
    pub async fn open(
        client: &'a Client,
        event_type: &str,
        mut query: Value,
        resets_if_gone: bool,
    ) -> anyhow::Result<Self> {
        let (path, mut has_gap) = (format!("sys/events/subscribe/{event_type}"), false);
        let (body, has_warned) = match connect(client, &path, &mut query).await {
            Err(error) if resets_if_gone && forget_cursor(&error, &mut query) => {
                has_gap = true;
                connect(client, &path, &mut query).await?
            }
            connected => connected?,
        };
        Ok(Self {
            client,
            path,
            query,
            body,
            unread: Vec::new(),
            has_gap,
            has_warned,
        })
    }

    /// The next change or `reset`. Fails only if the server refuses to resume.
    pub async fn next(&mut self) -> anyhow::Result<Value> {
        loop {
            // The new stream is open, so a client that reads again now misses nothing.
            if std::mem::take(&mut self.has_gap) {
                return Ok(reset(&cell(&self.query["after"])));
            }
            let reason = match self.message().await {
                Ok(message) => match message["data"]["event_type"].as_str() {
                    Some("progress") => continue,
                    Some("end") => cell(&message["reason"]),
                    _ => return Ok(message),
                },
                Err(error) => format!("{error:#}"),
            };
            eprintln!(
                "warning: the stream ended: {}; reconnecting",
                one_line(&reason)
            );
            self.body = self.reconnect().await?;
            self.unread.clear();
        }
    }

    async fn message(&mut self) -> anyhow::Result<Value> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.unread) {
                let message: Value = serde_json::from_slice(self.unread.drain(..=end).as_slice())?;
                let cursor = message["cursor"].as_str();
                self.query["after"] = cursor.context("a message has no cursor")?.into();
                return Ok(message);
            }
            ensure!(self.unread.len() <= LINE_BYTES_MAX, "a message is too long");
            let frame = timeout(SILENCE_MAX, self.body.frame()).await;
            let frame = frame.context("the node is silent")?;
            let frame = frame.context("the node closed the connection")??;
            self.unread
                .extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }

    async fn reconnect(&mut self) -> anyhow::Result<Incoming> {
        let (mut pause, mut reported) = (PAUSE_MIN, String::new());
        loop {
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 3 / 2);
            let reason = match connect(self.client, &self.path, &mut self.query).await {
                Err(error) if forget_cursor(&error, &mut self.query) => {
                    self.has_gap = true;
                    continue;
                }
                Err(error) if !is_final(&error) => one_line(&format!("{error:#}")),
                outcome => return Ok(outcome?.0),
            };
            if reason != reported {
                eprintln!("warning: will retry: {reason}");
                reported = reason;
            }
        }
    }
}

/// Removes `after` from `query` if the node lacks the events after it, and returns whether it did.
fn forget_cursor(error: &anyhow::Error, query: &mut Value) -> bool {
    let refused = error.downcast_ref::<Refused>();
    let query = query.as_object_mut();
    let is_forgotten = refused.is_some_and(|it| it.status == StatusCode::GONE)
        && query.is_some_and(|it| it.remove("after").is_some());
    if is_forgotten {
        eprintln!("warning: the node cannot resume the stream; treating that as a reset");
    }
    is_forgotten
}

fn reset(cursor: &str) -> Value {
    let index = cursor
        .split('-')
        .next()
        .and_then(|it| it.parse::<u64>().ok());
    let event = json!({"metadata": {"modified": "true", "operation": "reset"}});
    json!({"index": index, "cursor": cursor, "data": {"event_type": "reset", "event": event}})
}

fn is_final(error: &anyhow::Error) -> bool {
    let transient = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
    let refused = error.downcast_ref::<Refused>();
    refused.is_some_and(|it| it.status.is_client_error() && !transient.contains(&it.status))
}

/// Sets `after` to the stream's start, so that a connection without messages leaves no gap.
/// Also returns whether the server has warned.
async fn connect(
    client: &Client,
    path: &str,
    query: &mut Value,
) -> anyhow::Result<(Incoming, bool)> {
    let request = async {
        let empty = Empty::new().map_err(|never| match never {}).boxed_unsync();
        let response = client
            .stream(Method::GET, &uri(path, query), empty, 0)
            .await?;
        let cursor = response.headers().get("x-holdfast-cursor");
        let Some(cursor) = cursor.filter(|_| response.status().is_success()) else {
            client.data_of(response).await?;
            bail!("the response has no X-Holdfast-Cursor header");
        };
        query["after"] = cursor.to_str()?.into();
        eprintln!("subscribed after {}", cell(&query["after"]));
        let warning = response.headers().get("x-holdfast-warning");
        let warning = warning.map(|it| one_line(&String::from_utf8_lossy(it.as_bytes())));
        let has_warned = warning.inspect(|it| eprintln!("warning: {it}")).is_some();
        Ok((response.into_body(), has_warned))
    };
    let body = timeout(SILENCE_MAX, request)
        .await
        .context("the node did not respond");
    body.flatten()
        .with_context(|| Attempt::new(client, &Method::GET, path, &Value::Null))
}
