//! The accepting side: one listener for every service, greetings, and the
//! reading end of raft connections.
//!
//! Strangers get no further than TLS: no frame of theirs is ever parsed. How
//! many handshakes and connections there are at once is bounded, and a
//! handshake that takes too long is cut off.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::dial::{Caller, PeerStream, Refuser, accept_tls, certificate_of};
use super::frame::{Frame, FrameError, FrameKind, PAYLOAD_BYTES_MAX, Partial};
use super::handshakes::Handshake;
use super::hello::{Goodbye, Hello, Printable, decode_goodbye, send, send_goodbye};
use super::inquiry;
use super::lines::Line;
use super::link::Acceptor;
use super::pong::Pong;
use super::queue::STORAGE_TAG;
use super::shared::Shared;
use super::snapshot_receive;
use super::tls::{LoadedKeyring, Service};
use crate::codec::{self, CodecError};
use crate::membership::label::{LEVEL_OF_HEALING, Label, level_of};
use crate::raft::message::Message;
use crate::types::{LogIndex, Term};

/// How long to wait when the system has no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How many times its ping interval a caller may be silent.
const SILENT_INTERVALS: u32 = 10;

/// Requests that were begun over a connection may end, though its key is gone:
/// standbys make another for new ones. A key alone allows no request that
/// anybody else could not make.
const FORWARD_GRACE: Duration = Duration::from_secs(3600);

const TOO_MANY: &str = "too many handshakes in progress; dropped the oldest";

/// More than the default heartbeat interval, and far less than the shortest election timeout.
const HEARTBEAT_GAP: Duration = Duration::from_millis(150);

const READ_BUFFER_BYTES: usize = 64 << 10;

/// Accepts until the transport stops.
pub(super) async fn serve(shared: Arc<Shared>, listener: TcpListener) {
    loop {
        let accepted = tokio::select! {
            () = shared.stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let tcp = match accepted {
            Ok((tcp, _)) => tcp,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection on the cluster port");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let handshake = shared.handshakes.begin();
        let admission = admit(Arc::clone(&shared), tcp, handshake);
        shared.tasks.spawn(admission);
    }
}

/// TLS and greeting, then the service asked for.
async fn admit(shared: Arc<Shared>, tcp: TcpStream, handshake: Handshake) {
    let from = tcp.peer_addr().map(|address| address.to_string());
    let from = from.unwrap_or_else(|_| "unknown".to_owned());
    let before = shared.options.witness.picture();
    let cut = handshake.cut.clone();
    let greeting = async {
        let caller = accept_tls(&shared, tcp).await;
        let (mut stream, service) = match caller {
            Ok(Caller::Peer(stream, service)) => (stream, service),
            Ok(Caller::Inquirer(stream, keyring)) => {
                let answered = inquiry::answer(&shared, &keyring, stream, &from).await;
                return match answered {
                    Err(error) if !is_disconnect(&error) => Err(error.to_string()),
                    _ => Ok(None),
                };
            }
            Ok(Caller::Secondary(stream, acceptor)) => {
                serve_secondary(&shared, stream, acceptor);
                return Ok(None);
            }
            Err(error) if is_disconnect(&error) => return Ok(None),
            Err(error) => return Err(format!("TLS handshake: {error}")),
        };
        // Whoever has a key gives way to others who have one, not to strangers.
        let slot = shared.greetings.begin();
        drop(handshake);
        let hello = tokio::select! {
            () = slot.cut.cancelled() => return Err(TOO_MANY.to_owned()),
            hello = shared.greet_caller(&mut stream, service, &before) => hello,
        };
        match hello {
            Ok(hello) => Ok(Some((stream, service, hello))),
            Err(error) if is_disconnect(&error) => Ok(None),
            Err(error) => Err(chain(&error)),
        }
    };
    let outcome = tokio::select! {
        () = shared.stop.cancelled() => return,
        () = cut.cancelled() => Ok(Err(TOO_MANY.to_owned())),
        outcome = timeout(shared.options.timing.handshake, greeting) => outcome,
    };
    let (mut stream, service, hello) = match outcome {
        Ok(Ok(Some(admitted))) => admitted,
        Ok(Ok(None)) => return,
        Ok(Err(reason)) => return log_refusal(&shared, &from, &reason),
        Err(_) => return log_refusal(&shared, &from, "handshake timed out"),
    };
    let Ok(_connection) = Arc::clone(&shared.connections).try_acquire_owned() else {
        let reason = "too many connections".to_owned();
        send_goodbye(&mut stream, &Goodbye::Unavailable { reason }).await;
        return;
    };
    shared.learn(hello.node, &hello.cluster_address);
    match service {
        Service::Raft => listen_to(&shared, stream, &hello).await,
        Service::Snapshot => snapshot_receive::receive(&shared, stream, &hello).await,
        Service::Forward => {
            let certificate = certificate_of(&stream);
            let serving = shared.handler.forward(hello, stream);
            tokio::select! {
                () = shared.stop.cancelled() => {}
                () = serving => {}
                () = outdated(&shared, &certificate, FORWARD_GRACE) => {}
            }
        }
    }
}

/// Whether the client closed the connection, as a stopping peer or a TCP health check does.
/// This node refused nothing then.
fn is_disconnect(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let kind = error.downcast_ref().map(io::Error::kind);
    matches!(kind, Some(UnexpectedEof | ConnectionReset | BrokenPipe))
        || matches!(error.downcast_ref(), Some(FrameError::Closed))
        || error.source().is_some_and(is_disconnect)
}

fn log_refusal(shared: &Shared, from: &str, reason: &str) {
    if shared.complaints.may_speak() {
        let reason = shared.names.applied_to(reason);
        tracing::info!(%from, %reason, "connection on the cluster port refused");
    }
}

fn serve_secondary(shared: &Shared, stream: PeerStream, acceptor: Arc<dyn Acceptor>) {
    let (stop, certificate) = (shared.stop.clone(), certificate_of(&stream));
    shared.tasks.spawn(async move {
        stop.run_until_cancelled(acceptor.serve(stream, certificate))
            .await
    });
}

/// Why an inbound raft connection ended.
#[derive(Debug, thiserror::Error)]
enum ListenEnd {
    #[error("failed to read from the peer")]
    Read(#[source] FrameError),
    #[error("failed to decode the peer's message")]
    Decode(#[source] CodecError),
    #[error("the peer closed the connection: {0}")]
    Goodbye(Goodbye),
    #[error("the peer sent an unexpected {0:?}")]
    Unexpected(FrameKind),
    #[error("the peer was silent for {0:?}")]
    Silent(Duration),
    #[error("failed to answer the peer's ping")]
    Write(#[source] io::Error),
}

/// Waits until the caller's key is no longer accepted, and `grace` is over.
async fn outdated(shared: &Shared, certificate: &[u8], grace: Duration) {
    let is_gone = |keyring: &LoadedKeyring| !keyring.accepts(certificate);
    shared.tls.until(is_gone).await;
    sleep(grace).await;
}

async fn listen_to(shared: &Shared, stream: PeerStream, hello: &Hello) {
    let certificate = certificate_of(&stream);
    let line = shared.register_inbound(hello);
    let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    let end = tokio::select! {
        () = line.cut.cancelled() => None,
        () = outdated(shared, &certificate, Duration::ZERO) => None,
        Err(end) = deliver(shared, &mut stream, hello, &line) => Some(end),
    };
    line.cut.cancel();
    let Some(end) = end else {
        return;
    };
    if let ListenEnd::Goodbye(goodbye) = &end {
        shared.handler.refused(hello.node, goodbye, Refuser::Peer);
    }
    tracing::debug!(peer = %Printable::new(&hello.name),
        error = %chain(&end), "connection from peer ended");
    if matches!(end, ListenEnd::Decode(_) | ListenEnd::Unexpected(_)) {
        let reason = chain(&end);
        send_goodbye(&mut stream, &Goodbye::Protocol { reason }).await;
    }
}

/// Hands every message up, answers pings.
///
/// Pings and heartbeats may wait behind data. As long as that arrives, this side therefore answers
/// as if they did not: it sends pongs unasked, and hands its core heartbeats that carry only a term.
async fn deliver(
    shared: &Shared,
    stream: &mut BufReader<PeerStream>,
    hello: &Hello,
    line: &Line,
) -> Result<Infallible, ListenEnd> {
    let (timing, handler) = (&shared.options.timing, &shared.handler);
    let patience = (timing.ping_interval * SILENT_INTERVALS).max(timing.liveness);
    let (mut partial, mut answered) = (Partial::default(), Instant::now());
    // The term in which the peer leads, and the time of its last heartbeat.
    let mut leads: Option<(Term, Instant)> = None;
    loop {
        let read = timeout(patience, partial.read(stream, PAYLOAD_BYTES_MAX)).await;
        let frame = read.map_err(|_| ListenEnd::Silent(patience))?;
        line.heard();
        let (mut is_pinged, mut is_data) = (false, false);
        match frame.map_err(ListenEnd::Read)? {
            None => is_data = partial.kind().is_some(),
            Some(Frame {
                kind: FrameKind::Message,
                payload,
            }) => {
                let message: Message =
                    codec::decode("raft message", &payload).map_err(ListenEnd::Decode)?;
                leads.take_if(|(term, _)| *term != message.term());
                match &message {
                    Message::Heartbeat { term, .. } => leads = Some((*term, Instant::now())),
                    Message::AppendEntries { term, .. } => {
                        leads.get_or_insert_with(|| (*term, Instant::now()));
                        is_data = true;
                    }
                    _ => {}
                }
                shared.options.witness.note(hello, &message);
                handler.message(hello.node, hello.incarnation, message);
            }
            Some(Frame {
                kind: FrameKind::Repair,
                payload,
            }) => deliver_repair(shared, hello, &payload).map_err(ListenEnd::Decode)?,
            Some(Frame {
                kind: FrameKind::Ping,
                ..
            }) => is_pinged = true,
            Some(Frame {
                kind: FrameKind::Goodbye,
                payload,
            }) => {
                return Err(ListenEnd::Goodbye(decode_goodbye(&payload)));
            }
            Some(Frame { kind, .. }) => return Err(ListenEnd::Unexpected(kind)),
        }
        if let Some((term, at)) = &mut leads
            && is_data
            && HEARTBEAT_GAP <= at.elapsed()
        {
            *at = Instant::now();
            stand_in_for_heartbeat(shared, hello, *term);
        }
        if is_pinged || 2 * timing.ping_interval <= answered.elapsed() {
            answered = Instant::now();
            let sent = timeout(patience, send(stream, FrameKind::Pong, &pong(shared))).await;
            sent.map_err(|_| ListenEnd::Silent(patience))?
                .map_err(ListenEnd::Write)?;
        }
    }
}

fn deliver_repair(shared: &Shared, hello: &Hello, payload: &[u8]) -> Result<(), CodecError> {
    let (handler, from) = (&shared.handler, hello.node);
    match payload.strip_prefix(STORAGE_TAG) {
        Some(payload) => handler.storage(from, payload),
        None => handler.repair(from, codec::decode("repair message", payload)?),
    }
    Ok(())
}

/// The data may be the backlog of a leader that has frozen, which only this node's own connection
/// shows. An older leader would take the response as proof that its entries were lost.
fn stand_in_for_heartbeat(shared: &Shared, hello: &Hello, term: Term) {
    let peers = shared.peers.load();
    let has_failed = (peers.get(&hello.node)).is_some_and(|it| it.status().failing_since.is_some());
    if !has_failed && counts_progress(hello) {
        let beat = bare_heartbeat(term);
        shared.handler.message(hello.node, hello.incarnation, beat);
    }
}

/// A heartbeat that commits nothing and confirms no read.
#[doc(hidden)]
#[must_use]
pub fn bare_heartbeat(term: Term) -> Message {
    Message::Heartbeat {
        term,
        commit_index: LogIndex(0),
        read_context: 0,
        agreed: None,
    }
}

/// Whether the peer's release sends pongs while it receives, and expects heartbeats to overtake data.
pub(super) fn counts_progress(hello: &Hello) -> bool {
    LEVEL_OF_HEALING <= level_of(&Label::of_greeting(&hello.version))
}

/// Whoever leads waits for the keyring, or looks for room.
fn pong(shared: &Shared) -> Vec<u8> {
    let pong = Pong {
        keyring: shared.tls.loaded().map(|loaded| loaded.digest),
        has_room: !shared.options.is_full.load(Ordering::Relaxed),
        gossip: &shared.handler.gossip(),
    };
    pong.encode()
}
