//! The frames of the Raft and snapshot services, and of every service's handshake.
//!
//! ```text
//! offset  bytes  little-endian
//!      0      4  magic "HFP1"
//!      4      1  version, 1
//!      5      1  kind
//!      6      2  flags, 0
//!      8      4  payload length, at most 16 MiB
//!     12      4  CRC-32 of the payload
//!     16      4  CRC-32 of bytes 0..16
//!     20      n  payload
//! ```
//!
//! TLS already protects against the network. The checksums catch a memory fault or bug between two
//! peers before it reaches a log. The reader checks the length before it allocates.

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::codec::{DECODE_BYTES_MAX, crc32};

/// Length of a frame's header.
pub const HEADER_BYTES: usize = 20;

/// The largest payload of any frame.
pub const PAYLOAD_BYTES_MAX: usize = DECODE_BYTES_MAX;

const MAGIC: [u8; 4] = *b"HFP1";
const VERSION: u8 = 1;

/// What a frame carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// The handshake: the first frame in each direction.
    Hello,
    /// The reason for closing the connection.
    Goodbye,
    /// A consensus message.
    Message,
    /// A log repair message, or one of the application.
    Repair,
    /// A liveness probe.
    Ping,
    /// The response to a ping.
    Pong,
    /// A snapshot is offered.
    SnapshotOffer,
    /// The offset from which the receiver wants the snapshot.
    SnapshotWanted,
    /// A chunk of the snapshot.
    SnapshotChunk,
    /// The sender has sent every chunk.
    SnapshotEnd,
    /// How many bytes the receiver holds; also a sign of liveness.
    SnapshotProgress,
    /// The receiver has verified and staged the snapshot.
    SnapshotStaged,
}

impl FrameKind {
    const ALL: [(Self, u8); 12] = [
        (Self::Hello, 1),
        (Self::Goodbye, 2),
        (Self::Message, 3),
        (Self::Repair, 6),
        (Self::Ping, 4),
        (Self::Pong, 5),
        (Self::SnapshotOffer, 16),
        (Self::SnapshotWanted, 17),
        (Self::SnapshotChunk, 18),
        (Self::SnapshotEnd, 19),
        (Self::SnapshotProgress, 20),
        (Self::SnapshotStaged, 21),
    ];

    fn byte(self) -> u8 {
        let row = Self::ALL.iter().find(|row| row.0 == self);
        row.expect("every kind is listed").1
    }

    fn of_byte(byte: u8) -> Option<Self> {
        Some(Self::ALL.iter().find(|row| row.1 == byte)?.0)
    }
}

/// A header that passed every check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// What the payload is.
    pub kind: FrameKind,
    /// Its length in bytes, at most [`PAYLOAD_BYTES_MAX`].
    pub payload_bytes: usize,
    payload_crc: u32,
}

/// A received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// What the payload is.
    pub kind: FrameKind,
    /// Its bytes.
    pub payload: Vec<u8>,
}

/// Why no frame could be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The other side uses another protocol.
    #[error("read frame header: wrong magic")]
    Magic,
    /// A corrupt header.
    #[error("read frame header: checksum {computed:08x}, expected {expected:08x}")]
    HeaderChecksum { computed: u32, expected: u32 },
    /// Another version of the protocol.
    #[error("read frame header: unsupported version {0}, expected {VERSION}")]
    Version(u8),
    /// A kind or flag of another version.
    #[error("read frame header: unknown kind {kind} or flags {flags:#06x}")]
    Kind { kind: u8, flags: u16 },
    /// The payload exceeds the reader's limit.
    #[error("read frame header: payload of {bytes} bytes, at most {max}")]
    TooLarge { bytes: usize, max: usize },
    /// A corrupt payload.
    #[error(
        "read frame payload of {bytes} bytes: checksum {computed:08x}, expected {expected:08x}"
    )]
    PayloadChecksum {
        bytes: usize,
        computed: u32,
        expected: u32,
    },
    /// The connection ended between frames.
    #[error("the connection was closed")]
    Closed,
    /// The connection failed.
    #[error("read frame")]
    Io(#[source] std::io::Error),
}

/// The header of a frame with this payload.
///
/// # Panics
/// If the payload exceeds [`PAYLOAD_BYTES_MAX`]: senders bound what they send.
#[must_use]
pub fn header(kind: FrameKind, payload: &[u8]) -> [u8; HEADER_BYTES] {
    assert!(
        payload.len() <= PAYLOAD_BYTES_MAX,
        "frame payload is bounded"
    );
    let length = u32::try_from(payload.len()).expect("16 MiB fits into 32 bits");
    let mut bytes = [0; HEADER_BYTES];
    bytes[0..4].copy_from_slice(&MAGIC);
    bytes[4] = VERSION;
    bytes[5] = kind.byte();
    bytes[8..12].copy_from_slice(&length.to_le_bytes());
    bytes[12..16].copy_from_slice(&crc32(0, payload).to_le_bytes());
    let checksum = crc32(0, &bytes[..16]);
    bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// The [`header`] followed by the payload. Panics as [`header`] does.
#[must_use]
pub fn encode(kind: FrameKind, payload: &[u8]) -> Vec<u8> {
    [&header(kind, payload), payload].concat()
}

/// Validates a header. `payload_bytes_max` is the limit at this stage of the protocol.
pub fn parse_header(
    bytes: &[u8; HEADER_BYTES],
    payload_bytes_max: usize,
) -> Result<Header, FrameError> {
    let u32_at =
        |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    if bytes[0..4] != MAGIC {
        return Err(FrameError::Magic);
    }
    let (computed, expected) = (crc32(0, &bytes[..16]), u32_at(16));
    if computed != expected {
        return Err(FrameError::HeaderChecksum { computed, expected });
    }
    if bytes[4] != VERSION {
        return Err(FrameError::Version(bytes[4]));
    }
    let flags = u16::from_le_bytes([bytes[6], bytes[7]]);
    let kind = FrameKind::of_byte(bytes[5]).filter(|_| flags == 0);
    let kind = kind.ok_or(FrameError::Kind {
        kind: bytes[5],
        flags,
    })?;
    let payload_bytes = usize::try_from(u32_at(8)).unwrap_or(usize::MAX);
    let max = payload_bytes_max.min(PAYLOAD_BYTES_MAX);
    if payload_bytes > max {
        return Err(FrameError::TooLarge {
            bytes: payload_bytes,
            max,
        });
    }
    Ok(Header {
        kind,
        payload_bytes,
        payload_crc: u32_at(12),
    })
}

/// Verifies a payload against its header's checksum.
pub fn check_payload(header: &Header, payload: &[u8]) -> Result<(), FrameError> {
    let computed = crc32(0, payload);
    if computed == header.payload_crc {
        Ok(())
    } else {
        Err(FrameError::PayloadChecksum {
            bytes: payload.len(),
            computed,
            expected: header.payload_crc,
        })
    }
}

/// Reads one frame, without a timeout. Returns [`FrameError::Closed`] if the stream ends between
/// frames. Not cancel safe: a cancelled read leaves the stream unusable.
pub async fn read<S: AsyncRead + Unpin>(
    stream: &mut S,
    payload_bytes_max: usize,
) -> Result<Frame, FrameError> {
    let mut partial = Partial::default();
    loop {
        if let Some(frame) = partial.read(stream, payload_bytes_max).await? {
            return Ok(frame);
        }
    }
}

/// A frame that is arriving, for a reader that watches its progress.
#[derive(Default)]
pub(super) struct Partial {
    header_bytes: [u8; HEADER_BYTES],
    header: Option<Header>,
    payload: Vec<u8>,
    /// Bytes read of the header, and then of the payload.
    filled: usize,
}

impl Partial {
    /// Reads once. Returns the frame if that completes it, and then begins the next one.
    pub(super) async fn read<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        payload_bytes_max: usize,
    ) -> Result<Option<Frame>, FrameError> {
        let rest = match self.header {
            None => &mut self.header_bytes[self.filled..],
            Some(_) => &mut self.payload[self.filled..],
        };
        assert!(!rest.is_empty(), "a complete frame was not returned");
        match stream.read(rest).await.map_err(FrameError::Io)? {
            0 if self.header.is_none() && self.filled == 0 => return Err(FrameError::Closed),
            0 => return Err(FrameError::Io(std::io::ErrorKind::UnexpectedEof.into())),
            count => self.filled += count,
        }
        if self.header.is_none() && self.filled == HEADER_BYTES {
            let header = parse_header(&self.header_bytes, payload_bytes_max)?;
            (self.header, self.filled) = (Some(header), 0);
            self.payload = vec![0; header.payload_bytes];
        }
        let Some(header) = self.header.filter(|it| it.payload_bytes == self.filled) else {
            return Ok(None);
        };
        let (kind, payload) = (header.kind, std::mem::take(self).payload);
        check_payload(&header, &payload).map(|()| Some(Frame { kind, payload }))
    }

    /// The kind of the frame, once a part of its payload is here.
    pub(super) fn kind(&self) -> Option<FrameKind> {
        self.header.filter(|_| 0 < self.filled).map(|it| it.kind)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read_all(mut bytes: &[u8], max: usize) -> Result<Frame, FrameError> {
        futures_util::FutureExt::now_or_never(read(&mut bytes, max)).expect("memory never waits")
    }

    #[test]
    fn golden_frames_keep_their_bytes() {
        let hex = |kind, payload: &[u8]| hex::encode(encode(kind, payload));
        assert_eq!(
            hex(FrameKind::Ping, b""),
            "48465031010400000000000000000000b54d4f8f"
        );
        assert_eq!(
            hex(FrameKind::Message, b"holdfast"),
            "4846503101030000080000001fd0740ca3c187b2686f6c6466617374"
        );
        assert_eq!(
            hex(FrameKind::SnapshotStaged, &[0; 3]),
            "48465031011500000300000012d941ff3f5190d2000000"
        );
    }

    #[test]
    fn frame_survives_the_round_trip() {
        for (kind, _) in FrameKind::ALL {
            let frame = read_all(&encode(kind, b"payload"), 7).expect("reads");
            assert_eq!(
                (frame.kind, frame.payload.as_slice()),
                (kind, &b"payload"[..])
            );
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let good = encode(FrameKind::Message, b"payload");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(read_all(&bad, PAYLOAD_BYTES_MAX).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn oversized_frame_is_refused_before_allocation() {
        let mut bytes = header(FrameKind::Message, b"");
        bytes[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
        let checksum = crc32(0, &bytes[..16]);
        bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
        let error = read_all(&bytes, usize::MAX).expect_err("too large");
        assert!(matches!(
            error,
            FrameError::TooLarge {
                bytes: 4_294_967_295,
                max: PAYLOAD_BYTES_MAX
            }
        ));
        let frame = encode(FrameKind::Hello, &[0; 101]);
        let error = read_all(&frame, 100).expect_err("too large here");
        assert!(matches!(
            error,
            FrameError::TooLarge {
                bytes: 101,
                max: 100
            }
        ));
    }

    #[test]
    fn end_of_stream_differs_from_a_truncated_frame() {
        assert!(matches!(read_all(b"", 10), Err(FrameError::Closed)));
        let frame = encode(FrameKind::Ping, b"12345");
        for length in 1..frame.len() {
            assert!(matches!(
                read_all(&frame[..length], 10),
                Err(FrameError::Io(_))
            ));
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = read_all(&bytes, PAYLOAD_BYTES_MAX);
        }

        #[test]
        fn arbitrary_header_respects_the_limit(mut bytes in any::<[u8; HEADER_BYTES]>()) {
            bytes[0..4].copy_from_slice(&MAGIC);
            let checksum = crc32(0, &bytes[..16]);
            bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
            if let Ok(header) = parse_header(&bytes, 100) {
                prop_assert!(header.payload_bytes <= 100);
            }
        }
    }
}
