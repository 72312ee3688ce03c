//! `sys/events/subscribe`, as lines of JSON or as a WebSocket.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{SinkExt, StreamExt, stream};
use holdfast_server::vault::streams::{self, Gone, Message, Subscription};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{HeaderValue, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use serde_json::{Value, json};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self as websocket};

use super::body::empty;
use super::reply::{self, Reply};
use super::request::{Call, token};
use super::router::{Router, wrong_method};
use super::service::text;
use super::{slots, urlencoded};
use crate::vault::VaultError;

/// A client has nothing to send but control frames.
const RECEIVED_BYTES_MAX: usize = 1024;
/// Closing a socket with unread pongs would reset it, and could discard the last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// An extension that marks the response of a stream. For an upgrade, the connection takes the
/// socket out of it.
#[derive(Clone)]
pub(super) struct Streaming(Arc<Mutex<Option<Socket>>>);

/// The work of a connection after its upgrade.
pub(super) struct Socket {
    subscription: Subscription,
    sends_progress: bool,
    is_cache: bool,
}

pub(super) async fn serve(router: &Router, types: &str, call: Call) -> Result<Reply, VaultError> {
    if call.method != Method::GET {
        return Ok(wrong_method());
    }
    let bad = |text: &str| VaultError::BadRequest(text.to_owned());
    let query = urlencoded::query(call.uri.query().unwrap_or_default());
    let flag = |name: &str, default| {
        let value = query
            .get(name)
            .map_or(Some(default), |it| urlencoded::boolean(it));
        value.ok_or_else(|| bad(&format!("invalid {name}: expected true or false")))
    };
    let upgrade = handshake(&call)
        .transpose()
        .map_err(|it| bad(&it.to_string()))?;
    let sends_progress = flag("progress", upgrade.is_none() || query.contains_key("after"))?;
    if !flag("json", upgrade.is_none())? {
        return Err(bad("events in protobuf are not supported: set json=true"));
    }
    if call.headers.contains_key("x-vault-wrap-ttl") {
        return Err(bad("an event stream cannot be wrapped"));
    }
    let vault = router.vault.as_vault().ok_or(VaultError::UnsupportedPath)?;
    let token = token(&call.headers);
    let subscription = match streams::subscribe(vault, text(&token), types, &query).await? {
        Ok(subscription) => subscription,
        Err(Gone { reason, oldest }) => {
            let body = json!({"errors": [reason], "oldest_index": oldest.index});
            return Ok(reply::bare(StatusCode::GONE, &body));
        }
    };
    // Only `vault proxy` asks for this. It would take a silent stream for a current cache.
    let is_cache = upgrade.is_some() && query.get("namespaces").is_some_and(|it| it == "*");
    if let Some(warning) = subscription.warning().filter(|_| is_cache) {
        return Ok(reply::errors(StatusCode::FORBIDDEN, &[warning.to_owned()]));
    }
    slots::admit_stream()?;
    let start = subscription.cursor();
    let warning = subscription.warning().map(header_text);
    let (mut reply, socket) = match upgrade {
        Some(reply) => (
            reply,
            Some(Socket {
                subscription,
                sends_progress,
                is_cache,
            }),
        ),
        None => (lines(subscription, sends_progress), None),
    };
    let cursor = start.to_string().try_into().expect("a cursor is ASCII");
    reply.headers_mut().insert("x-holdfast-cursor", cursor);
    reply
        .headers_mut()
        .insert("x-holdfast-index", start.index.into());
    if let Some(warning) = warning {
        reply.headers_mut().insert("x-holdfast-warning", warning);
    }
    reply
        .extensions_mut()
        .insert(Streaming(Arc::new(socket.into())));
    Ok(reply)
}

/// A warning may quote a policy's path, which is any text.
fn header_text(text: &str) -> HeaderValue {
    let escaped = utf8_percent_encode(text, CONTROLS).to_string();
    escaped.try_into().expect("it is printable ASCII")
}

/// The response that accepts a WebSocket; `None` unless the request asks for one.
fn handshake(call: &Call) -> Option<websocket::Result<Reply>> {
    let protocol = call.headers.get(UPGRADE)?.as_bytes();
    protocol.eq_ignore_ascii_case(b"websocket").then_some(())?;
    let mut request = Request::new(());
    *request.version_mut() = call.version;
    request.headers_mut().clone_from(&call.headers);
    Some(create_response_with_body(&request, empty))
}

fn messages(subscription: Subscription) -> impl stream::Stream<Item = Message> {
    stream::unfold(Some(subscription), |mut open| async move {
        let message = open.as_mut()?.next().await;
        open.take_if(|_| matches!(message, Message::End(..)));
        Some((message, open))
    })
}

fn lines(subscription: Subscription, sends_progress: bool) -> Reply {
    let frames = messages(subscription).filter_map(move |message| async move {
        let is_sent = sends_progress || matches!(message, Message::Events(_));
        is_sent.then(|| Ok(Frame::data(message.into_lines().into())))
    });
    let body = StreamBody::new(frames).boxed_unsync();
    reply::streamed("application/x-ndjson", body)
}

impl Streaming {
    pub(super) fn into_socket(self) -> Option<Socket> {
        self.0.lock().ok()?.take()
    }
}

impl Socket {
    pub(super) async fn serve(self, connection: Upgraded) -> websocket::Result<()> {
        let config = WebSocketConfig::default()
            .read_buffer_size(RECEIVED_BYTES_MAX)
            .max_frame_size(Some(RECEIVED_BYTES_MAX))
            .max_message_size(Some(RECEIVED_BYTES_MAX))
            .max_write_buffer_size(1 << 20);
        let socket =
            WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config));
        let (mut socket, mut messages) = (socket.await, pin!(messages(self.subscription)));
        loop {
            tokio::select! {
                message = messages.next() => {
                    let Some(message) = message else { break };
                    for frame in frames(message, self.sends_progress) {
                        let eviction = self.is_cache.then(|| eviction(&frame)).flatten();
                        for frame in [frame].into_iter().chain(eviction) {
                            socket.feed(frame).await?;
                        }
                    }
                }
                received = socket.next() => if received.transpose()?.is_none() {
                    return Ok(());
                }
            }
            socket.flush().await?;
        }
        let closed = async { while let Some(Ok(_)) = socket.next().await {} };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, closed).await;
        Ok(())
    }
}

/// `vault proxy` refreshes only the `path` of an event, so it would serve a secret whose metadata
/// is deleted for ever. It gets that event again, with the path of the data.
fn eviction(frame: &websocket::Message) -> Option<websocket::Message> {
    let mut event: Value = serde_json::from_str(frame.to_text().ok()?).ok()?;
    let data = event
        .get_mut("data")
        .filter(|it| it["event_type"] == "kv-v2/metadata-delete")?;
    let mount = data["plugin_info"]["mount_path"].as_str()?.to_owned();
    let path = data.pointer_mut("/event/metadata/path")?;
    let name = path
        .as_str()?
        .strip_prefix(&mount)?
        .strip_prefix("metadata/")?;
    *path = format!("{mount}data/{name}").into();
    Some(websocket::Message::text(format!("{event}\n")))
}

/// Vault's clients take every text message for an event, so control frames carry the cursor too.
fn frames(message: Message, sends_progress: bool) -> Vec<websocket::Message> {
    let control = match &message {
        Message::Events(_) => None,
        Message::Progress(_) | Message::Warning(..) if sends_progress => None,
        Message::Progress(cursor) | Message::Warning(cursor, _) => {
            Some(websocket::Message::Ping(cursor.to_string().into()))
        }
        Message::End(cursor, reason) => Some(websocket::Message::Close(Some(CloseFrame {
            code: CloseCode::Away,
            reason: format!("{reason}; after={cursor}").into(),
        }))),
    };
    let lines = (sends_progress || control.is_none()).then(|| message.into_lines());
    let lines = lines.iter().flat_map(|it| it.split_inclusive('\n'));
    lines.map(websocket::Message::text).chain(control).collect()
}
