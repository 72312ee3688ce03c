//! Streams a snapshot to a peer, on a separate connection.
//!
//! ```text
//! sender                                   receiver
//!   Offer{id, bytes, meta}        ─────►
//!                                 ◄─────   Wanted{offset}
//!   Chunk{offset, bytes} …        ─────►
//!                                 ◄─────   Progress{offset} …
//!   End                           ─────►
//!                                 ◄─────   Progress … while verifying
//!                                 ◄─────   Staged
//! ```
//!
//! Either side may send a `Goodbye`. The receiver first reports its progress, because the rejection
//! of a complete snapshot suggests that the sender's file is corrupt. An interrupted stream resumes
//! on a new connection, from the offset that the receiver holds of the snapshot with that id.
//! Frames checksum each chunk, and the sink verifies the file before it is acknowledged.

use bincode::{Decode, Encode};

use crate::types::{LogIndex, SnapshotMeta, Term};

/// Bytes of one chunk, at most.
pub const CHUNK_BYTES: usize = 512 << 10;

/// The largest offer, in bytes: it carries a membership.
pub(super) const OFFER_BYTES_MAX: usize = 1 << 20;

/// Chunks read ahead by the sender, or not yet written by the receiver.
pub(super) const CHUNKS_IN_FLIGHT: usize = 4;

/// Identifies a snapshot: equal ids mean equal bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct SnapshotId {
    /// The last log index that it includes.
    pub index: LogIndex,
    /// Term of that entry.
    pub term: Term,
    /// Digest of the file.
    pub sha256: [u8; 32],
}

/// The snapshot that a sender offers.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotOffer {
    /// Its identity.
    pub id: SnapshotId,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// What it covers.
    pub meta: SnapshotMeta,
}

/// The progress of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The bytes that the receiver holds.
    pub held: u64,
    /// The length of the snapshot.
    pub bytes: u64,
}

/// Why a snapshot file could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SourceError(pub String);

/// Why a snapshot could not be received. Both sides log it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SinkError(pub String);

/// A snapshot file to be sent. Called on blocking threads only.
pub trait SnapshotSource: Send + Sync + 'static {
    /// Describes the file, identically on every call.
    fn offer(&self) -> SnapshotOffer;

    /// Fills `buffer` from a byte offset. The range is within the file.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), SourceError>;
}

/// A snapshot file being received. Called on blocking threads only. An interrupted stream drops it
/// without `finish`, and it may keep its bytes for the stream that resumes.
pub trait SnapshotSink: Send + 'static {
    /// How many bytes it holds, from the beginning without a gap.
    fn held(&self) -> u64;

    /// Appends at `offset`, which equals [`Self::held`]. An error ends the stream.
    fn append(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SinkError>;

    /// Verifies the complete file and stages it durably. On an error the sink must discard its
    /// bytes, so that the next stream starts from the beginning.
    fn finish(self: Box<Self>) -> Result<(), SinkError>;
}

/// The payload of a chunk: its offset, then its bytes.
pub(super) fn encode_chunk(offset: u64, bytes: &[u8]) -> Vec<u8> {
    assert!(!bytes.is_empty(), "the receiver refuses an empty chunk");
    assert!(bytes.len() <= CHUNK_BYTES, "chunk exceeds the limit");
    [&offset.to_le_bytes(), bytes].concat()
}

/// The inverse of [`encode_chunk`]; `None` when it is too short.
pub(super) fn decode_chunk(payload: &[u8]) -> Option<(u64, &[u8])> {
    let (offset, bytes) = payload.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*offset), bytes))
}

/// The payload of Wanted and Progress; `None` when it is not eight bytes.
pub(super) fn decode_offset(payload: &[u8]) -> Option<u64> {
    payload.try_into().ok().map(u64::from_le_bytes)
}
