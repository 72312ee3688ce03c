//! The receiving end of a snapshot stream. A new stream supersedes the current one, which comes
//! from a former leader or over a half-open connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::frame::{self, FrameError, FrameKind};
use super::hello::{Goodbye, Hello, Printable, send, send_goodbye};
use super::service::PeerStream;
use super::shared::Shared;
use super::snapshot::{
    CHUNK_BYTES, CHUNKS_IN_FLIGHT, OFFER_BYTES_MAX, SinkError, SnapshotOffer, SnapshotSink,
    decode_chunk,
};
use crate::codec;

type Reader = ReadHalf<PeerStream>;
type Writer = WriteHalf<PeerStream>;
type Result<T, E = StreamEnd> = std::result::Result<T, E>;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

const GOODBYE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn receive(shared: &Arc<Shared>, stream: PeerStream, hello: &Hello) {
    let stop = shared.stop.child_token();
    shared.arrivals.supersede(stop.clone());
    let (mut reader, mut writer) = tokio::io::split(stream);
    let outcome = tokio::select! {
        () = stop.cancelled() => Err(StreamEnd::Refused(Goodbye::Superseded)),
        outcome = exchange(shared, &mut reader, &mut writer, hello) => outcome,
    };
    let peer = Printable::new(&hello.name);
    match outcome {
        Ok(()) => tracing::info!(%peer, "snapshot received and staged"),
        Err(StreamEnd::Refused(goodbye)) => {
            tracing::info!(%peer, reason = %goodbye, "failed to receive snapshot");
            let closing = async {
                send_goodbye(&mut writer, &goodbye).await;
                // Closing with unread bytes resets the connection, which would lose the goodbye.
                tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
            };
            let _ = timeout(GOODBYE_TIMEOUT, closing).await;
        }
        Err(StreamEnd::Lost(error)) => {
            tracing::info!(%peer, error = chain(&error), "snapshot stream was interrupted");
        }
    }
}

/// Why a stream ended without a staged snapshot.
enum StreamEnd {
    /// The sender gets this reason.
    Refused(Goodbye),
    Lost(FrameError),
}

fn failed(error: SinkError) -> StreamEnd {
    StreamEnd::Refused(Goodbye::SnapshotFailed { reason: error.0 })
}

fn protocol(reason: &str) -> StreamEnd {
    StreamEnd::Refused(Goodbye::Protocol {
        reason: reason.to_owned(),
    })
}

async fn exchange(
    shared: &Arc<Shared>,
    reader: &mut Reader,
    writer: &mut Writer,
    hello: &Hello,
) -> Result<()> {
    let limit = shared.settings.timing.snapshot_patience;
    let offer = read_offer(reader, limit).await?;
    let mut staging = open_sink(shared, hello, &offer, limit).await?;
    let wanted = staging.held();
    let response = wanted.to_le_bytes();
    respond(writer, FrameKind::SnapshotWanted, &response, limit).await?;

    let progress = Arc::clone(&staging.progress);
    shared.arrivals.begin(&offer, &progress);
    let receiving = async {
        receive_chunks(reader, &mut staging, wanted, offer.bytes, limit).await?;
        staging.finish().await
    };
    tokio::pin!(receiving);
    let mut ticks = interval(PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let outcome = loop {
        tokio::select! {
            outcome = &mut receiving => break outcome,
            _ = ticks.tick() => {
                let held = progress.load(Ordering::Relaxed).to_le_bytes();
                respond(writer, FrameKind::SnapshotProgress, &held, limit).await?;
            }
        }
    };
    if outcome.is_err() {
        // The sender needs to know whether the rejected file was complete.
        let held = progress.load(Ordering::Relaxed).to_le_bytes();
        respond(writer, FrameKind::SnapshotProgress, &held, limit).await?;
    }
    outcome?;
    respond(writer, FrameKind::SnapshotStaged, &[], limit).await
}

async fn respond(to: &mut Writer, kind: FrameKind, payload: &[u8], limit: Duration) -> Result<()> {
    let sent = timeout(limit, send(to, kind, payload)).await;
    let sent = sent.map_or(Err(FrameError::Closed), |it| it.map_err(FrameError::Io));
    sent.map_err(StreamEnd::Lost)
}

async fn read_offer(reader: &mut Reader, limit: Duration) -> Result<SnapshotOffer> {
    let frame = timeout(limit, frame::read(reader, OFFER_BYTES_MAX))
        .await
        .map_err(|_| protocol("no snapshot was offered"))?
        .map_err(StreamEnd::Lost)?;
    if frame.kind != FrameKind::SnapshotOffer {
        return Err(protocol("expected an offer of a snapshot"));
    }
    codec::decode("snapshot offer", &frame.payload).map_err(|error| protocol(&error.to_string()))
}

/// Opens the sink on a blocking thread, once the previous stream has dropped its sink.
async fn open_sink(
    shared: &Arc<Shared>,
    hello: &Hello,
    offer: &SnapshotOffer,
    limit: Duration,
) -> Result<Staging> {
    let slot = timeout(limit, Arc::clone(&shared.arrivals.sink_slot).lock_owned()).await;
    let busy = |_| SinkError("another snapshot is still being written".to_owned());
    let slot = slot.map_err(busy).map_err(failed)?;
    let (opened_sender, opened) = oneshot::channel();
    let (finished_sender, finished) = oneshot::channel();
    let (chunks, queue) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let progress = Arc::new(AtomicU64::new(0));
    let (shared, from, offer) = (Arc::clone(shared), hello.node, offer.clone());
    let written = Arc::clone(&progress);
    let tasks = shared.tasks.clone();
    tasks.spawn_blocking(move || {
        let _slot = slot;
        match shared.handler.snapshot(from, &offer) {
            Ok(sink) if sink.held() <= offer.bytes => {
                written.store(sink.held(), Ordering::Relaxed);
                if opened_sender.send(Ok(())).is_ok() {
                    let outcome = write_chunks(sink, queue, &written);
                    let _ = finished_sender.send(outcome);
                }
            }
            Ok(_) => {
                let error = SinkError("the partial file exceeds the offered size".to_owned());
                let _ = opened_sender.send(Err(error));
            }
            Err(error) => drop(opened_sender.send(Err(error))),
        }
    });
    sink_result(opened.await)?;
    Ok(Staging {
        chunks,
        finished,
        progress,
    })
}

fn sink_result<E>(received: Result<Result<(), SinkError>, E>) -> Result<()> {
    let died = || SinkError("the snapshot writer thread stopped unexpectedly".to_owned());
    received.unwrap_or_else(|_| Err(died())).map_err(failed)
}

/// The asynchronous end of a sink that lives on a blocking thread.
struct Staging {
    chunks: mpsc::Sender<Piece>,
    finished: oneshot::Receiver<Result<(), SinkError>>,
    progress: Arc<AtomicU64>,
}

enum Piece {
    Chunk(Vec<u8>),
    End,
}

impl Staging {
    fn held(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Returns the sink's error if it has failed.
    async fn push(&mut self, piece: Piece) -> Result<()> {
        if self.chunks.send(piece).await.is_ok() {
            return Ok(());
        }
        let result = sink_result((&mut self.finished).await);
        assert!(result.is_err(), "the sink finished before the last piece");
        result
    }

    /// Waits until the sink has verified and staged the snapshot.
    async fn finish(mut self) -> Result<()> {
        self.push(Piece::End).await?;
        sink_result(self.finished.await)
    }
}

/// Runs on a blocking thread until the stream completes, fails or is interrupted.
fn write_chunks(
    mut sink: Box<dyn SnapshotSink>,
    mut queue: mpsc::Receiver<Piece>,
    progress: &AtomicU64,
) -> Result<(), SinkError> {
    while let Some(piece) = queue.blocking_recv() {
        match piece {
            Piece::Chunk(payload) => {
                let (offset, bytes) = decode_chunk(&payload)
                    .ok_or_else(|| SinkError("a chunk has no offset".to_owned()))?;
                sink.append(offset, bytes)?;
                progress.store(offset + bytes.len() as u64, Ordering::Relaxed);
            }
            Piece::End => return sink.finish(),
        }
    }
    Err(SinkError("the snapshot stream ended early".to_owned()))
}

/// Reads chunks in order up to the end; anything else is an error.
async fn receive_chunks(
    reader: &mut Reader,
    staging: &mut Staging,
    from: u64,
    bytes: u64,
    limit: Duration,
) -> Result<()> {
    assert!(from <= bytes, "the sink holds more than the offer");
    let mut expected = from;
    let mut partial = frame::Partial::default();
    loop {
        let frame = timeout(limit, partial.read(reader, 8 + CHUNK_BYTES))
            .await
            .map_err(|_| StreamEnd::Lost(FrameError::Closed))?
            .map_err(StreamEnd::Lost)?;
        let Some(frame) = frame else { continue };
        match frame.kind {
            FrameKind::SnapshotChunk => {
                let (offset, length) = decode_chunk(&frame.payload)
                    .map(|(offset, bytes)| (offset, bytes.len() as u64))
                    .ok_or_else(|| protocol("a chunk has no offset"))?;
                if offset != expected || length == 0 || bytes - expected < length {
                    return Err(protocol("a chunk has an unexpected offset or length"));
                }
                expected += length;
                staging.push(Piece::Chunk(frame.payload)).await?;
            }
            FrameKind::SnapshotEnd if expected == bytes => return Ok(()),
            FrameKind::SnapshotEnd => {
                return Err(protocol("the snapshot ended before its last chunk"));
            }
            _ => return Err(protocol("expected a chunk of the snapshot")),
        }
    }
}
