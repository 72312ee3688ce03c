//! Calling one peer and keeping it called: one connection, pauses between
//! attempts.
//!
//! Messages are written as they come: everything queued goes into as few
//! writes as possible and is flushed when the queue is empty, without a timer.
//! While there is no connection, what was queued is dropped after each failed
//! attempt, so that a peer that comes back is not met with an hour of old
//! heartbeats.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::io::{AsyncWrite, AsyncWriteExt, BufWriter, ReadHalf};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::backoff::{Backoff, jitter};
use super::dial::{DialError, PeerStream, Refuser, certificate_of};
use super::frame::{self, FrameError, FrameKind, PAYLOAD_BYTES_MAX};
use super::hello::{Goodbye, Hello, Printable, decode_goodbye};
use super::incoming::counts_progress;
use super::inquiry;
use super::lines::Line;
use super::names::PeerNames;
use super::pong::Pong;
use super::queue::{Letter, Peer, Rejection, STORAGE_TAG};
use super::shared::Shared;
use super::tls::{LoadedKeyring, Service};
use crate::codec;

/// Bytes sent before pings and what comes back get their turn.
const TURN_BYTES: usize = 4 << 20;

/// Bytes gathered before a write; larger payloads are written as they are.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// Why a standing connection ended.
#[derive(Debug, thiserror::Error)]
enum CallEnd {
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
    HungUp,
    #[error("a newer process replaced the peer")]
    Succeeded,
    #[error("a newer connection replaced this one")]
    Replaced(Box<(PeerStream, Hello)>),
}

/// Calls `peer` until the transport or the peer's entry ends.
pub(super) async fn call(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut queue = peer.take_queue();
    tokio::select! {
        () = peer.stop.cancelled() => {}
        () = call_forever(&shared, &peer, &mut queue) => {}
    }
    peer.status().connected = false;
}

async fn call_forever(shared: &Arc<Shared>, peer: &Peer, queue: &mut mpsc::Receiver<Letter>) {
    let timing = &shared.options.timing;
    let mut backoff = Backoff::new(timing.backoff_min, timing.backoff_max);
    let mut refused_backoff = Backoff::new(timing.refused_min, timing.refused_max);
    let mut successor = None;
    loop {
        let mut is_lasting = false;
        let dialled = match successor.take() {
            Some(connected) => Ok(connected),
            None => shared.dial(peer.id, Service::Raft).await,
        };
        match dialled {
            Ok((stream, hello)) => {
                tracing::debug!(peer = %shared.names.of(peer.id),
                    version = %Printable::new(&hello.version), "connected to peer");
                note_success(peer);
                let started = Instant::now();
                let line = shared
                    .lines
                    .register(peer.id, hello.run, peer.stop.child_token());
                let call = converse_by_newest_key(shared, peer, (stream, &hello), queue, &line);
                let end = match call.await {
                    CallEnd::Replaced(connected) => {
                        successor = Some(*connected);
                        continue;
                    }
                    end => end,
                };
                log_end(&shared.names.of(peer.id), &end);
                note_failure(peer, &end);
                if let CallEnd::Goodbye(goodbye) = &end {
                    is_lasting = goodbye.is_lasting();
                    shared.handler.refused(peer.id, goodbye, Refuser::Peer);
                }
                // A connection that never lasts is no success.
                if timing.backoff_max < started.elapsed() {
                    backoff.reset();
                    refused_backoff.reset();
                }
            }
            Err(error) => {
                tracing::debug!(peer = %shared.names.of(peer.id),
                    error = %shared.names.applied_to(&chain(&error)), "failed to connect to peer");
                note_failure(peer, &error);
                peer.status().rejection = rejection(&error);
                if let Some((goodbye, refuser)) = error.goodbye() {
                    is_lasting = goodbye.is_lasting();
                    shared.handler.refused(peer.id, goodbye, refuser);
                }
            }
        }
        peer.drop_queued(queue);
        shared.handler.unreachable(peer.id);
        // Who was refused for good keeps asking, slowly: a membership may name
        // it one day, and whoever calls it wakes it.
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

fn log_end(name: &dyn std::fmt::Display, end: &CallEnd) {
    let reason = chain(end);
    match end {
        CallEnd::Silent(_) => tracing::warn!(peer = %name, %reason, "connection to peer timed out"),
        _ => tracing::debug!(peer = %name, %reason, "connection to peer ended"),
    }
}

fn note_success(peer: &Peer) {
    let mut status = peer.status();
    status.connected = true;
    status.last_error = None;
    (status.rejection, status.failing_since) = (None, None);
    status.keyring = None;
    status.has_room = None;
}

fn rejection(error: &DialError) -> Option<Rejection> {
    match error.goodbye() {
        Some((goodbye, Refuser::Peer)) if goodbye.is_lasting() => {
            Some(Rejection::Goodbye(goodbye.to_string()))
        }
        _ => inquiry::is_about_keys(error).then_some(Rejection::Keys),
    }
}

fn note_failure(peer: &Peer, error: &(dyn std::error::Error + 'static)) {
    let mut status = peer.status();
    status.connected = false;
    status.last_error = Some(chain(error));
    status.failing_since.get_or_insert_with(Instant::now);
}

/// As [`converse`], until peers are called with another key and a connection by
/// that one stands: what is queued then goes over it.
async fn converse_by_newest_key(
    shared: &Shared,
    peer: &Peer,
    (stream, hello): (PeerStream, &Hello),
    queue: &mut mpsc::Receiver<Letter>,
    line: &Line,
) -> CallEnd {
    let certificate = certificate_of(&stream);
    let is_old = |keyring: &LoadedKeyring| !keyring.dials_with(&certificate);
    let succession = succeed(shared, peer, &is_old);
    tokio::pin!(succession);
    let end = tokio::select! {
        connected = &mut succession => return CallEnd::Replaced(Box::new(connected)),
        end = converse(shared, peer, (stream, hello), queue, line) => end,
    };
    // The peer ends this connection as soon as it has accepted the next one.
    let is_cut = matches!(end, CallEnd::Read(_) | CallEnd::Write(_));
    if !is_cut || !shared.tls.loaded().as_deref().is_some_and(is_old) {
        return end;
    }
    match timeout(shared.options.timing.backoff_max, succession).await {
        Ok(connected) => CallEnd::Replaced(Box::new(connected)),
        Err(_) => end,
    }
}

/// Once the keyring `is_old`, calls the peer anew until it answers.
async fn succeed(
    shared: &Shared,
    peer: &Peer,
    is_old: &impl Fn(&LoadedKeyring) -> bool,
) -> (PeerStream, Hello) {
    let timing = &shared.options.timing;
    let mut backoff = Backoff::new(timing.backoff_min, timing.backoff_max);
    // Whoever goes on to show an old key is not called without a pause.
    sleep(timing.ping_interval).await;
    shared.tls.until(is_old).await;
    loop {
        match shared.dial(peer.id, Service::Raft).await {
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

/// Sends what is queued, and pings; returns when the connection has ended.
async fn converse(
    shared: &Shared,
    peer: &Peer,
    (stream, hello): (PeerStream, &Hello),
    queue: &mut mpsc::Receiver<Letter>,
    line: &Line,
) -> CallEnd {
    let timing = &shared.options.timing;
    let (read_half, write_half) = tokio::io::split(stream);
    let mut writer = BufWriter::with_capacity(WRITE_BUFFER_BYTES, write_half);
    let pulse = Pulse::default();
    let ping = Notify::new();
    let writing = async {
        loop {
            tokio::select! {
                biased;
                () = ping.notified() => {
                    writer.write_all(&frame::header(FrameKind::Ping, &[])).await?;
                    writer.flush().await?;
                }
                Some(message) = queue.recv() => {
                    send_queued(&mut writer, &shared.names, peer, message, queue).await?;
                }
            }
        }
    };
    // A ping may wait behind data, so a peer also sends pongs while it receives. Their absence is
    // thus the only timeout, and means that the connection makes no progress. An older peer sends
    // none, so it gets as much time again for the data.
    let liveness = timing.liveness * if counts_progress(hello) { 1 } else { 2 };
    let watching = async {
        let mut ticks = interval(timing.ping_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.tick().await;
        while pulse.silence() <= Some(liveness) {
            pulse.ping_sent();
            ping.notify_one();
            ticks.tick().await;
        }
    };
    tokio::select! {
        biased;
        end = listen(shared, read_half, peer, &pulse, line) => end,
        () = peer.hang_up.notified() => CallEnd::HungUp,
        () = line.cut.cancelled() => CallEnd::Succeeded,
        () = watching => CallEnd::Silent(liveness),
        Err::<Infallible, _>(error) = writing => CallEnd::Write(error),
    }
}

/// Writes `first` and what is queued behind it, then flushes once.
async fn send_queued<W: AsyncWrite + Unpin>(
    writer: &mut BufWriter<W>,
    names: &PeerNames,
    peer: &Peer,
    first: Letter,
    queue: &mut mpsc::Receiver<Letter>,
) -> std::io::Result<()> {
    let mut next = Some(first);
    let mut turn = 0;
    while let Some(message) = next {
        peer.taken(&message);
        let (kind, payload) = match &message {
            Letter::Core(message) => (FrameKind::Message, codec::encode(message)),
            Letter::Repair(message) => (FrameKind::Repair, codec::encode(message)),
            Letter::Storage(payload) => (FrameKind::Repair, [STORAGE_TAG, payload].concat()),
        };
        drop(message);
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
        next = if turn < TURN_BYTES {
            queue.try_recv().ok()
        } else {
            None
        };
    }
    writer.flush().await
}

/// Whether the peer answers pings.
#[derive(Default)]
struct Pulse {
    /// When the oldest ping that is still unanswered was sent.
    unanswered_since: Mutex<Option<Instant>>,
}

impl Pulse {
    fn unanswered(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.unanswered_since
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn ping_sent(&self) {
        self.unanswered().get_or_insert_with(Instant::now);
    }

    fn pong_received(&self) -> Option<Duration> {
        self.unanswered().take().map(|since| since.elapsed())
    }

    fn silence(&self) -> Option<Duration> {
        self.unanswered().map(|since| since.elapsed())
    }
}

/// Reads the few frames that come back on an outgoing connection.
async fn listen(
    shared: &Shared,
    mut stream: ReadHalf<PeerStream>,
    peer: &Peer,
    pulse: &Pulse,
    line: &Line,
) -> CallEnd {
    loop {
        let frame = frame::read(&mut stream, super::hello::GREETING_BYTES_MAX).await;
        line.heard();
        match frame {
            Ok(frame) => match frame.kind {
                FrameKind::Pong => {
                    let (pong, round_trip) = (Pong::decode(&frame.payload), pulse.pong_received());
                    let (name, delay) = (shared.names.of(peer.id), round_trip.unwrap_or_default());
                    shared.handler.hear_gossip(&name, pong.gossip, delay);
                    let mut status = peer.status();
                    status.round_trip = round_trip;
                    status.keyring = pong.keyring;
                    status.has_room = Some(pong.has_room);
                }
                FrameKind::Goodbye => return CallEnd::Goodbye(decode_goodbye(&frame.payload)),
                other => return CallEnd::Unexpected(other),
            },
            Err(error) => return CallEnd::Read(error),
        }
    }
}
