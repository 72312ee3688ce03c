//! The accepting side: one listener for every service, greetings, and the
//! reading end of raft connections.
//!
//! Strangers get no further than TLS: no frame of theirs is ever parsed. How
//! many handshakes and connections there are at once is bounded, and a
//! handshake that takes too long is cut off.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::dial::{Caller, PeerStream, Refuser, accept_tls, certificate_of};
use super::frame::{self, FrameError, FrameKind, PAYLOAD_BYTES_MAX};
use super::handshakes::Handshake;
use super::hello::{Goodbye, Hello, Printable, decode_goodbye, send, send_goodbye};
use super::inquiry;
use super::lines::Line;
use super::link::Acceptor;
use super::pong::Pong;
use super::shared::Shared;
use super::snapshot_receive;
use super::tls::{LoadedKeyring, Service};
use crate::codec::{self, CodecError};

/// How long to wait when the system has no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How many times its ping interval a caller may be silent.
const SILENT_INTERVALS: u32 = 10;

/// Requests that were begun over a connection may end, though its key is gone:
/// standbys make another for new ones. A key alone allows no request that
/// anybody else could not make.
const FORWARD_GRACE: Duration = Duration::from_secs(3600);

const TOO_MANY: &str = "too many handshakes in progress; dropped the oldest";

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
        end = deliver(shared, &mut stream, hello, &line) => Some(end),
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
async fn deliver(
    shared: &Shared,
    stream: &mut BufReader<PeerStream>,
    hello: &Hello,
    line: &Line,
) -> ListenEnd {
    let timing = &shared.options.timing;
    let patience = (timing.ping_interval * SILENT_INTERVALS).max(timing.liveness);
    loop {
        let frame = match timeout(patience, frame::read(stream, PAYLOAD_BYTES_MAX)).await {
            Ok(Ok(frame)) => frame,
            Ok(Err(error)) => return ListenEnd::Read(error),
            Err(_) => return ListenEnd::Silent(patience),
        };
        line.heard();
        match frame.kind {
            FrameKind::Message => match codec::decode("raft message", &frame.payload) {
                Ok(message) => {
                    shared.options.witness.note(hello, &message);
                    shared
                        .handler
                        .message(hello.node, hello.incarnation, message);
                }
                Err(error) => return ListenEnd::Decode(error),
            },
            FrameKind::Repair => match codec::decode("repair message", &frame.payload) {
                Ok(message) => shared.handler.repair(hello.node, message),
                Err(error) => return ListenEnd::Decode(error),
            },
            FrameKind::Ping => {
                let gossip = shared.handler.gossip();
                // Whoever leads waits for the keyring, or looks for room.
                let pong = Pong {
                    keyring: shared.tls.loaded().map(|loaded| loaded.digest),
                    has_room: !shared.options.is_full.load(Ordering::Relaxed),
                    gossip: &gossip,
                };
                let answer = pong.encode();
                let answered = timeout(patience, send(stream, FrameKind::Pong, &answer)).await;
                match answered {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => return ListenEnd::Write(error),
                    Err(_) => return ListenEnd::Silent(patience),
                }
            }
            FrameKind::Goodbye => return ListenEnd::Goodbye(decode_goodbye(&frame.payload)),
            other => return ListenEnd::Unexpected(other),
        }
    }
}
