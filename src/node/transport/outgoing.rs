//! Keeps one outbound Raft connection to a peer, with backoff between attempts.
//!
//! The task batches queued messages into few writes, and flushes when the queue is empty, without a
//! timer. It empties the queue after each failed attempt, so that a returning peer does not receive
//! an hour of old heartbeats.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::io::{AsyncWrite, AsyncWriteExt, BufWriter, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::backoff::{Backoff, jitter};
use super::connections::Connection;
use super::credentials::TlsConfigs;
use super::dial::{DialError, dial};
use super::frame::{self, Frame, FrameError, FrameKind, PAYLOAD_BYTES_MAX};
use super::handler::Refuser;
use super::hello::{GREETING_BYTES_MAX, Goodbye, Hello, Printable, decode_goodbye};
use super::message::PeerMessage;
use super::names::PeerNames;
use super::peer::{Peer, Queue, Rejection};
use super::pong::Pong;
use super::service::{PeerStream, Service, certificate_of};
use super::shared::Shared;
use crate::lock::Lock;

/// Bytes sent before pings and pongs get their turn.
const TURN_BYTES: usize = 4 << 20;

/// Bytes gathered before a write; larger payloads are written as they are.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// Why an established connection ended.
#[derive(Debug, thiserror::Error)]
enum Disconnect {
    #[error("failed to write to the peer")]
    Write(#[source] std::io::Error),
    #[error("failed to read from the peer")]
    Read(#[source] FrameError),
    #[error("the peer was silent for {0:?}")]
    Silent(Duration),
    #[error("the peer closed the connection: {0}")]
    Goodbye(Goodbye),
    #[error("the peer sent an unexpected {0:?}")]
    Unexpected(FrameKind),
    #[error("disconnected by this node")]
    Requested,
    #[error("a newer process replaced the peer")]
    PeerRestarted,
    #[error("a newer connection replaced this one")]
    Replaced(Box<(PeerStream, Hello)>),
}

/// Runs until the transport stops or forgets the peer.
pub(super) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, mut queue: Queue) {
    tokio::select! {
        () = peer.stop.cancelled() => {}
        () = dial_forever(&shared, &peer, &mut queue) => {}
    }
    peer.status().connected = false;
}

async fn dial_forever(shared: &Arc<Shared>, peer: &Peer, queue: &mut Queue) {
    let timing = &shared.settings.timing;
    let mut backoff = Backoff::new(timing.backoff_min, timing.backoff_max);
    let mut refused_backoff = Backoff::new(timing.refused_min, timing.refused_max);
    let mut replacement = None;
    loop {
        let mut is_lasting = false;
        let dialed = match replacement.take() {
            Some(connected) => Ok(connected),
            None => dial(shared, peer.id, Service::Raft).await,
        };
        match dialed {
            Ok((stream, hello)) => {
                tracing::debug!(peer = %shared.names.of(peer.id),
                    version = %Printable::new(&hello.version), "connected to peer");
                record_success(peer);
                let started = Instant::now();
                let stop = peer.stop.child_token();
                let connection = shared.connections.add(peer.id, hello.run, stop);
                if shared.settings.witness.is_replaced(&hello) {
                    connection.stop.cancel();
                }
                let sending =
                    send_until_rotation(shared, peer, (stream, &hello), queue, &connection);
                let end = match sending.await {
                    Disconnect::Replaced(connected) => {
                        replacement = Some(*connected);
                        continue;
                    }
                    end => end,
                };
                log_end(&shared.names.of(peer.id), &end);
                record_failure(peer, &end);
                if let Disconnect::Goodbye(goodbye) = &end {
                    is_lasting = goodbye.is_lasting();
                    shared.handler.refused(peer.id, goodbye, Refuser::Peer);
                }
                // A short-lived connection counts as a failure.
                if timing.backoff_max < started.elapsed() {
                    backoff.reset();
                    refused_backoff.reset();
                }
            }
            Err(error) => {
                tracing::debug!(peer = %shared.names.of(peer.id),
                    error = %shared.names.applied_to(&chain(&error)), "failed to connect to peer");
                record_failure(peer, &error);
                peer.status().rejection = rejection(&error);
                if let Some((goodbye, refuser)) = error.goodbye() {
                    is_lasting = goodbye.is_lasting();
                    shared.handler.refused(peer.id, goodbye, refuser);
                }
            }
        }
        peer.drop_queued(queue);
        shared.handler.unreachable(peer.id);
        // After a lasting refusal the node retries slowly, since a later membership may name it. An
        // inbound connection from the peer ends the pause.
        let pause = if is_lasting {
            refused_backoff.pause(jitter())
        } else {
            backoff.pause(jitter())
        };
        tokio::select! {
            () = sleep(pause) => {}
            () = peer.wake.notified() => {}
        }
    }
}

fn log_end(name: &dyn std::fmt::Display, end: &Disconnect) {
    let reason = chain(end);
    match end {
        Disconnect::Silent(_) => {
            tracing::warn!(peer = %name, %reason, "connection to peer timed out")
        }
        _ => tracing::debug!(peer = %name, %reason, "connection to peer ended"),
    }
}

fn record_success(peer: &Peer) {
    let mut status = peer.status();
    status.connected = true;
    status.last_error = None;
    (status.rejection, status.failing_since) = (None, None);
    status.fingerprint = None;
    status.has_room = None;
}

fn rejection(error: &DialError) -> Option<Rejection> {
    match error.goodbye() {
        Some((goodbye, Refuser::Peer)) if goodbye.is_lasting() => {
            Some(Rejection::Goodbye(goodbye.to_string()))
        }
        _ => error.is_tls_mismatch().then_some(Rejection::Keys),
    }
}

fn record_failure(peer: &Peer, error: &(dyn std::error::Error + 'static)) {
    let mut status = peer.status();
    status.connected = false;
    status.last_error = Some(chain(error));
    status.failing_since.get_or_insert_with(Instant::now);
}

/// As [`send`], until the active key changes and a connection with the new key takes over the
/// queue.
async fn send_until_rotation(
    shared: &Shared,
    peer: &Peer,
    (stream, hello): (PeerStream, &Hello),
    queue: &mut Queue,
    connection: &Connection,
) -> Disconnect {
    let certificate = certificate_of(&stream);
    let has_rotated = |configs: &TlsConfigs| configs.is_superseded(&certificate);
    let redial = redial_after_rotation(shared, peer, &has_rotated);
    tokio::pin!(redial);
    let end = tokio::select! {
        connected = &mut redial => return Disconnect::Replaced(Box::new(connected)),
        end = send(shared, peer, (stream, hello), queue, connection) => end,
    };
    // The peer ends this connection as soon as it has accepted the next one.
    let is_closed = matches!(end, Disconnect::Read(_) | Disconnect::Write(_));
    if !is_closed
        || !shared
            .credentials
            .current()
            .as_deref()
            .is_some_and(has_rotated)
    {
        return end;
    }
    match timeout(shared.settings.timing.backoff_max, redial).await {
        Ok(connected) => Disconnect::Replaced(Box::new(connected)),
        Err(_) => end,
    }
}

async fn redial_after_rotation(
    shared: &Shared,
    peer: &Peer,
    has_rotated: &impl Fn(&TlsConfigs) -> bool,
) -> (PeerStream, Hello) {
    let timing = &shared.settings.timing;
    let mut backoff = Backoff::new(timing.backoff_min, timing.backoff_max);
    // A peer that keeps presenting an old key must not cause a busy loop.
    sleep(timing.ping_interval).await;
    shared.credentials.until(has_rotated).await;
    loop {
        match dial(shared, peer.id, Service::Raft).await {
            Ok(connected) => return connected,
            Err(error) => {
                tracing::debug!(peer = %shared.names.of(peer.id),
                    error = %shared.names.applied_to(&chain(&error)),
                    "failed to reconnect to peer with the new TLS key");
            }
        }
        sleep(backoff.pause(jitter())).await;
    }
}

/// Sends queued messages and pings until the connection ends.
async fn send(
    shared: &Shared,
    peer: &Peer,
    (stream, hello): (PeerStream, &Hello),
    queue: &mut Queue,
    connection: &Connection,
) -> Disconnect {
    assert_eq!(hello.node, peer.id, "the handshake accepted another node");
    let timing = &shared.settings.timing;
    let (read_half, write_half) = tokio::io::split(stream);
    let writer = BufWriter::with_capacity(WRITE_BUFFER_BYTES, write_half);
    // When the oldest unanswered ping was sent.
    let pinged_at = Mutex::new(None::<Instant>);
    let ping = Notify::new();
    let writing = write(&shared.names, peer, writer, queue, &ping);
    // A ping may wait behind data, so a peer also sends pongs while it receives. Their absence is
    // thus the only timeout, and means that the connection makes no progress. An older peer sends
    // none, so it gets as much time again for the data.
    let counts_progress = shared.services.counts_progress(hello);
    let liveness = timing.liveness * if counts_progress { 1 } else { 2 };
    let watching = async {
        let mut ticks = interval(timing.ping_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.tick().await;
        while pinged_at.locked().map(|at| at.elapsed()) <= Some(liveness) {
            pinged_at.locked().get_or_insert_with(Instant::now);
            ping.notify_one();
            ticks.tick().await;
        }
    };
    tokio::select! {
        biased;
        end = read_pongs(shared, read_half, peer, &pinged_at, connection) => end,
        () = peer.disconnect.notified() => Disconnect::Requested,
        () = connection.stop.cancelled() => Disconnect::PeerRestarted,
        () = watching => Disconnect::Silent(liveness),
        Err(error) = writing => Disconnect::Write(error),
    }
}

async fn write(
    names: &PeerNames,
    peer: &Peer,
    mut writer: BufWriter<WriteHalf<PeerStream>>,
    queue: &mut Queue,
    ping: &Notify,
) -> std::io::Result<Infallible> {
    loop {
        let work = async {
            tokio::select! {
                biased;
                () = ping.notified() => None,
                Some(message) = queue.recv() => Some(message),
            }
        };
        let (returned, rest, message) = peer.direct.lend(writer, work).await;
        writer = returned;
        if let Some(Some(message)) = message {
            send_queued(&mut writer, names, peer, (rest, message), queue).await?;
            continue;
        }
        writer.write_all(&rest).await?;
        if message.is_some() {
            writer
                .write_all(&frame::header(FrameKind::Ping, &[]))
                .await?;
        }
        writer.flush().await?;
    }
}

/// Writes the `rest` of a direct write, `first` and what is queued behind it, then flushes once.
async fn send_queued<W: AsyncWrite + Unpin>(
    writer: &mut BufWriter<W>,
    names: &PeerNames,
    peer: &Peer,
    (mut rest, first): (Vec<u8>, PeerMessage),
    queue: &mut Queue,
) -> std::io::Result<()> {
    let mut next = Some(first);
    let mut turn = 0;
    while let Some(message) = next {
        peer.release(message.size());
        writer.write_all(&std::mem::take(&mut rest)).await?;
        let Frame { kind, payload } = message.encode();
        if payload.len() <= PAYLOAD_BYTES_MAX {
            let header = frame::header(kind, &payload);
            writer.write_all(&header).await?;
            writer.write_all(&payload).await?;
            peer.count_sent();
        } else {
            tracing::error!(peer = %names.of(peer.id), bytes = payload.len(),
                "dropped a message that exceeds the frame size limit");
            peer.count_dropped();
        }
        turn += payload.len();
        next = (turn < TURN_BYTES).then(|| queue.try_recv().ok()).flatten();
    }
    writer.flush().await
}

async fn read_pongs(
    shared: &Shared,
    mut stream: ReadHalf<PeerStream>,
    peer: &Peer,
    pinged_at: &Mutex<Option<Instant>>,
    connection: &Connection,
) -> Disconnect {
    loop {
        let frame = frame::read(&mut stream, GREETING_BYTES_MAX).await;
        connection.count_read();
        match frame {
            Ok(frame) if frame.kind == FrameKind::Pong => {
                let pong = Pong::decode(&frame.payload);
                let round_trip = pinged_at.locked().take().map(|at| at.elapsed());
                let (name, delay) = (shared.names.of(peer.id), round_trip.unwrap_or_default());
                shared.services.hear_gossip(&name, pong.gossip, delay);
                let mut status = peer.status();
                status.round_trip = round_trip;
                status.fingerprint = pong.fingerprint;
                status.has_room = Some(pong.has_space);
            }
            Ok(frame) if frame.kind == FrameKind::Goodbye => {
                return Disconnect::Goodbye(decode_goodbye(&frame.payload));
            }
            Ok(frame) => return Disconnect::Unexpected(frame.kind),
            Err(error) => return Disconnect::Read(error),
        }
    }
}
