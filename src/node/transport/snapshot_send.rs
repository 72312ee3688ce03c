//! The sending end of a snapshot stream.

use std::sync::Arc;
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::backoff::{Backoff, jitter};
use super::dial::{DialError, dial};
use super::frame::{self, Frame, FrameError, FrameKind};
use super::hello::{GREETING_BYTES_MAX, Goodbye, decode_goodbye};
use super::service::{PeerStream, Service};
use super::shared::Shared;
use super::snapshot::{
    CHUNK_BYTES, CHUNKS_IN_FLIGHT, SnapshotOffer, SnapshotProgress, SnapshotSource, SourceError,
    decode_offset, encode_chunk,
};
use crate::codec;
use crate::types::NodeId;

/// How long to wait for a goodbye after a failed write.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);

/// The limit on consecutive attempts without progress.
const STALLED_ATTEMPTS_MAX: u32 = 4;

type Result<T, E = SnapshotSendError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotSendError {
    #[error("failed to send snapshot to {peer}")]
    Dial { peer: NodeId, source: DialError },
    #[error("failed to send snapshot to {peer}: the peer refused: {goodbye}")]
    Refused { peer: NodeId, goodbye: Goodbye },
    #[error(
        "failed to send snapshot to {peer}: the peer rejected it after the transfer: {goodbye}"
    )]
    NotStaged { peer: NodeId, goodbye: Goodbye },
    #[error("failed to send snapshot to {peer}, {sent} of {bytes} bytes sent")]
    Interrupted {
        peer: NodeId,
        sent: u64,
        bytes: u64,
        source: FrameError,
    },
    #[error(
        "failed to send snapshot to {peer}, {sent} of {bytes} bytes sent: no progress within \
         {limit:?}"
    )]
    Stalled {
        peer: NodeId,
        sent: u64,
        bytes: u64,
        limit: Duration,
    },
    #[error("failed to send snapshot to {peer}: unexpected {found} from the peer")]
    Protocol { peer: NodeId, found: String },
    #[error("failed to read snapshot at byte {offset}")]
    Source { offset: u64, source: SourceError },
}

impl SnapshotSendError {
    fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Dial { .. } | Self::Interrupted { .. } | Self::Stalled { .. }
        )
    }

    /// Whether the file that was sent may be the reason.
    #[must_use]
    pub fn casts_doubt_on_the_file(&self) -> bool {
        matches!(self, Self::NotStaged { .. } | Self::Source { .. })
    }

    /// Distinguishes the rejection of a complete snapshot from a refusal during the transfer.
    fn classify(self, is_complete: bool) -> Self {
        match self {
            Self::Refused {
                peer,
                goodbye: goodbye @ Goodbye::SnapshotFailed { .. },
            } if is_complete => Self::NotStaged { peer, goodbye },
            other => other,
        }
    }
}

/// Returns once the peer has staged the snapshot. Resumes as long as attempts make progress.
pub(super) async fn send(
    shared: &Shared,
    peer: NodeId,
    source: Arc<dyn SnapshotSource>,
) -> Result<()> {
    let outcome = send_resuming(shared, peer, &source).await;
    report_progress(shared, peer, None);
    outcome
}

fn report_progress(shared: &Shared, peer: NodeId, progress: Option<SnapshotProgress>) {
    if let Some(peer) = shared.roster.peer(peer) {
        peer.status().snapshot = progress;
    }
}

async fn send_resuming(
    shared: &Shared,
    peer: NodeId,
    source: &Arc<dyn SnapshotSource>,
) -> Result<()> {
    let timing = &shared.settings.timing;
    let mut backoff = Backoff::new(timing.backoff_min, timing.backoff_max);
    let mut furthest = 0;
    let mut stalled = 0;
    loop {
        let mut reached = 0;
        let error = match attempt(shared, peer, source, &mut reached).await {
            Ok(()) => return Ok(()),
            Err(error) => error.classify(reached == source.offer().bytes),
        };
        if furthest < reached {
            furthest = reached;
            stalled = 0;
            backoff.reset();
        } else {
            stalled += 1;
        }
        if !error.is_retryable() || STALLED_ATTEMPTS_MAX <= stalled {
            return Err(error);
        }
        let error = shared.names.applied_to(&chain(&error));
        tracing::debug!(%error, "snapshot stream was interrupted; resuming");
        sleep(backoff.pause(jitter())).await;
    }
}

/// One connection; `reached` is the offset the peer is known to hold.
async fn attempt(
    shared: &Shared,
    peer: NodeId,
    source: &Arc<dyn SnapshotSource>,
    reached: &mut u64,
) -> Result<()> {
    let (stream, _) = dial(shared, peer, Service::Snapshot)
        .await
        .map_err(|source| match source.goodbye() {
            Some((goodbye, _)) => SnapshotSendError::Refused {
                peer,
                goodbye: goodbye.clone(),
            },
            None => SnapshotSendError::Dial { peer, source },
        })?;
    let offer = source.offer();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (bytes, limit) = (offer.bytes, shared.settings.timing.snapshot_patience);
    let transfer = Transfer { peer, bytes, limit };
    let frame = frame::encode(FrameKind::SnapshotOffer, &codec::encode(&offer));
    transfer.write(&mut writer, &frame, 0).await?;
    let response = transfer.read(&mut reader, 0).await?;
    let wanted = match (response.kind, decode_offset(&response.payload)) {
        (FrameKind::SnapshotWanted, Some(offset)) if offset <= bytes => offset,
        _ => return Err(transfer.unexpected(&response)),
    };
    *reached = wanted;
    let chunks = read_ahead(shared, source, &offer, wanted);
    let rate = shared.settings.snapshot_bytes_per_second;
    let staged = async {
        loop {
            let held = *reached;
            report_progress(shared, peer, Some(SnapshotProgress { held, bytes }));
            let frame = transfer.read(&mut reader, held).await?;
            match (frame.kind, decode_offset(&frame.payload)) {
                (FrameKind::SnapshotStaged, _) => return Ok(()),
                (FrameKind::SnapshotProgress, Some(offset)) => *reached = held.max(offset),
                _ => return Err(transfer.unexpected(&frame)),
            }
        }
    };
    tokio::pin!(staged);
    let streamed = tokio::select! {
        outcome = &mut staged => return outcome,
        streamed = transfer.stream(&mut writer, chunks, wanted, rate) => streamed,
    };
    match streamed {
        Ok(()) => staged.await,
        // A peer that aborts sends its reason before it closes.
        Err(error) => match timeout(GOODBYE_TIMEOUT, staged).await {
            Ok(Err(refused @ SnapshotSendError::Refused { .. })) => Err(refused),
            _ => Err(error),
        },
    }
}

/// The I/O of one attempt. An error reports `sent` as the progress.
struct Transfer {
    peer: NodeId,
    bytes: u64,
    limit: Duration,
}

impl Transfer {
    async fn stream(
        &self,
        to: &mut WriteHalf<PeerStream>,
        mut chunks: mpsc::Receiver<Result<Vec<u8>>>,
        from: u64,
        bytes_per_second: Option<u64>,
    ) -> Result<()> {
        let (started, mut sent) = (Instant::now(), from);
        while let Some(payload) = chunks.recv().await.transpose()? {
            let frame = frame::encode(FrameKind::SnapshotChunk, &payload);
            self.write(to, &frame, sent).await?;
            sent += (payload.len() - 8) as u64;
            assert!(sent <= self.bytes, "sent more than the offer");
            if let Some(rate) = bytes_per_second {
                let due = (sent - from) as f64 / rate.max(1) as f64;
                sleep_until(started + Duration::from_secs_f64(due)).await;
            }
        }
        let end = frame::encode(FrameKind::SnapshotEnd, &[]);
        self.write(to, &end, sent).await
    }

    async fn write(&self, to: &mut WriteHalf<PeerStream>, frame: &[u8], sent: u64) -> Result<()> {
        // A timeout per piece measures the lack of progress, however slow the link is.
        for piece in frame.chunks(64 << 10) {
            let writing = async {
                to.write_all(piece).await.map_err(FrameError::Io)?;
                to.flush().await.map_err(FrameError::Io)
            };
            self.run(writing, sent).await?;
        }
        Ok(())
    }

    async fn read(&self, from: &mut ReadHalf<PeerStream>, sent: u64) -> Result<Frame> {
        let reading = frame::read(from, GREETING_BYTES_MAX);
        match self.run(reading, sent).await? {
            frame if frame.kind == FrameKind::Goodbye => Err(SnapshotSendError::Refused {
                peer: self.peer,
                goodbye: decode_goodbye(&frame.payload),
            }),
            frame => Ok(frame),
        }
    }

    async fn run<T>(
        &self,
        io: impl Future<Output = Result<T, FrameError>>,
        sent: u64,
    ) -> Result<T> {
        let Self { peer, bytes, limit } = *self;
        match timeout(limit, io).await {
            Ok(result) => result.map_err(|source| SnapshotSendError::Interrupted {
                peer,
                sent,
                bytes,
                source,
            }),
            Err(_) => Err(SnapshotSendError::Stalled {
                peer,
                sent,
                bytes,
                limit,
            }),
        }
    }

    fn unexpected(&self, found: &Frame) -> SnapshotSendError {
        SnapshotSendError::Protocol {
            peer: self.peer,
            found: format!("{:?} of {} bytes", found.kind, found.payload.len()),
        }
    }
}

/// Reads the file on a blocking thread, a few chunks ahead of the network.
fn read_ahead(
    shared: &Shared,
    source: &Arc<dyn SnapshotSource>,
    offer: &SnapshotOffer,
    from: u64,
) -> mpsc::Receiver<Result<Vec<u8>>> {
    assert!(from <= offer.bytes, "the offset was not validated");
    let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let (source, end) = (Arc::clone(source), offer.bytes);
    shared.tasks.spawn_blocking(move || {
        let mut offset = from;
        while offset < end {
            let length = usize::try_from(end - offset).map_or(CHUNK_BYTES, |l| l.min(CHUNK_BYTES));
            let mut bytes = vec![0; length];
            let chunk = source
                .read(offset, &mut bytes)
                .map(|()| encode_chunk(offset, &bytes))
                .map_err(|source| SnapshotSendError::Source { offset, source });
            let failed = chunk.is_err();
            if sender.blocking_send(chunk).is_err() || failed {
                return;
            }
            offset += length as u64;
        }
    });
    receiver
}
