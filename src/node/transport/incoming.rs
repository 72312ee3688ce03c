//! The reading end of a Raft connection.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::io::BufReader;
use tokio::time::{Instant, timeout};

use super::connections::Connection;
use super::frame::{FrameError, FrameKind, PAYLOAD_BYTES_MAX, Partial};
use super::handler::Refuser;
use super::handshake::check_membership;
use super::hello::{Goodbye, Hello, Printable, decode_goodbye, send, send_goodbye};
use super::members;
use super::message::PeerMessage;
use super::pong::Pong;
use super::service::PeerStream;
use super::shared::Shared;
use crate::codec::CodecError;
use crate::raft::message::Message;
use crate::types::{LogIndex, Term};

/// For how many ping intervals a peer may be silent.
const SILENT_INTERVALS: u32 = 10;

/// More than the default heartbeat interval, and far less than the shortest election timeout.
const HEARTBEAT_GAP: Duration = Duration::from_millis(150);

const READ_BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
enum Disconnect {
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

/// `retired` completes when the peer's key is no longer accepted.
pub(super) async fn receive(
    shared: &Arc<Shared>,
    stream: PeerStream,
    hello: &Hello,
    retired: impl Future<Output = ()>,
) {
    let stop = shared.stop.child_token();
    let connection = shared.connections.add_inbound(hello, stop);
    // A change of membership or run during the handshake missed this connection. Later ones see it.
    if check_membership(shared, hello).is_err() || shared.settings.witness.is_replaced(hello) {
        return connection.stop.cancel();
    }
    members::learn_from(shared, hello);
    let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    let end = tokio::select! {
        () = connection.stop.cancelled() => None,
        () = retired => None,
        Err(end) = deliver(shared, &mut stream, hello, &connection) => Some(end),
    };
    connection.stop.cancel();
    shared.handler.flush();
    let Some(end) = end else {
        return;
    };
    if let Disconnect::Goodbye(goodbye) = &end {
        shared.handler.refused(hello.node, goodbye, Refuser::Peer);
    }
    tracing::debug!(peer = %Printable::new(&hello.name),
        error = %chain(&end), "connection from peer ended");
    if matches!(end, Disconnect::Decode(_) | Disconnect::Unexpected(_)) {
        let reason = chain(&end);
        send_goodbye(&mut stream, &Goodbye::Protocol { reason }).await;
    }
}

/// Passes messages to the handler, and responds to pings.
///
/// Pings and heartbeats may wait behind data. While data arrives, this node therefore sends
/// unsolicited pongs, and passes its core heartbeats that carry only a term.
async fn deliver(
    shared: &Shared,
    stream: &mut BufReader<PeerStream>,
    hello: &Hello,
    connection: &Connection,
) -> Result<Infallible, Disconnect> {
    let (timing, handler) = (&shared.settings.timing, &shared.handler);
    let limit = (timing.ping_interval * SILENT_INTERVALS).max(timing.liveness);
    let (mut partial, mut last_pong) = (Partial::default(), Instant::now());
    // The term in which the peer leads, and the time of its last heartbeat.
    let mut leads: Option<(Term, Instant)> = None;
    loop {
        if stream.buffer().is_empty() {
            handler.flush();
        }
        let read = timeout(limit, partial.read(stream, PAYLOAD_BYTES_MAX)).await;
        let frame = read.map_err(|_| Disconnect::Silent(limit))?;
        connection.count_read();
        let (mut is_pinged, mut is_data) = (false, false);
        match frame.map_err(Disconnect::Read)? {
            None => is_data = partial.kind().is_some(),
            Some(frame) if frame.kind == FrameKind::Ping => is_pinged = true,
            Some(frame) if frame.kind == FrameKind::Goodbye => {
                return Err(Disconnect::Goodbye(decode_goodbye(&frame.payload)));
            }
            Some(frame) => {
                let message = PeerMessage::decode(&frame).map_err(Disconnect::Decode)?;
                let message = message.ok_or(Disconnect::Unexpected(frame.kind))?;
                if let PeerMessage::Raft(message) = &message {
                    leads.take_if(|(term, _)| *term != message.term());
                    match message {
                        Message::Heartbeat { term, .. } => leads = Some((*term, Instant::now())),
                        Message::AppendEntries { term, .. } => {
                            leads.get_or_insert_with(|| (*term, Instant::now()));
                            is_data = true;
                        }
                        _ => {}
                    }
                    shared.settings.witness.note(hello, message);
                }
                handler.message(hello.node, hello.incarnation, message);
            }
        }
        if let Some((term, at)) = &mut leads
            && is_data
            && HEARTBEAT_GAP <= at.elapsed()
        {
            *at = Instant::now();
            stand_in_for_heartbeat(shared, hello, *term);
        }
        if is_pinged || 2 * timing.ping_interval <= last_pong.elapsed() {
            last_pong = Instant::now();
            handler.flush();
            let sent = timeout(limit, send(stream, FrameKind::Pong, &pong(shared))).await;
            sent.map_err(|_| Disconnect::Silent(limit))?
                .map_err(Disconnect::Write)?;
        }
    }
}

/// The data may be the backlog of a leader that has frozen, which only this node's own connection
/// shows. An older leader would take the response as proof that its entries were lost.
fn stand_in_for_heartbeat(shared: &Shared, hello: &Hello, term: Term) {
    let peer = shared.roster.peer(hello.node);
    let has_failed = peer.is_some_and(|it| it.status().failing_since.is_some());
    if !has_failed && shared.services.counts_progress(hello) {
        let beat = PeerMessage::Raft(bare_heartbeat(term));
        shared.handler.message(hello.node, hello.incarnation, beat);
    }
}

/// A heartbeat that commits nothing and confirms no read.
pub fn bare_heartbeat(term: Term) -> Message {
    Message::Heartbeat {
        term,
        commit_index: LogIndex(0),
        read_context: 0,
        agreed: None,
    }
}

/// A leader needs the fingerprint to advance a key rotation, and the free space to admit writes.
fn pong(shared: &Shared) -> Vec<u8> {
    let configs = shared.credentials.current();
    let pong = Pong {
        fingerprint: configs.map(|it| it.certificates.fingerprint),
        has_space: !shared.settings.is_full.load(Ordering::Relaxed),
        gossip: &shared.services.gossip(),
    };
    pong.encode()
}
