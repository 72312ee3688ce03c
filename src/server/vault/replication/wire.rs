//! The replication protocol. Each frame is a big-endian `u32` length and a payload.
//!
//! ```text
//! secondary                    primary
//!   Hello               ──►
//!                       ◄──    Greeting
//!   Ask::Enroll         ──►                              once, with an activation token
//!                       ◄──    null
//!   Ask::Claim          ──►                              once, before a promotion
//!                       ◄──    Verdict
//!   Ask::Poll           ──►                              repeated
//!                       ◄──    Round, Change…, an empty frame
//! ```
//!
//! A `Change` is bincode and holds ciphertext as it is stored. Everything else is JSON.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use zeroize::Zeroizing;

use super::failed;
use super::history::Mark;
use super::keys::Keys;
use super::state::{Blob, Point, Position, to_json};
use crate::codec;
use crate::peer::link::PeerStream;
use crate::types::Operation;
use crate::vault::Result;
use crate::vault::storage::dr::{is_local, key_of};

const MESSAGE_BYTES_MAX: usize = 2 << 20;
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
/// How many bytes of small writes go into one frame of a copy, or one transaction.
pub(super) const BATCH_BYTES: usize = 512 << 10;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) api_address: String,
    pub(super) cluster_address: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) secondary_id: String,
    pub(super) node: Node,
    /// The secondary sends a [`Claim`] before its promotion.
    #[serde(default)]
    pub(super) has_claims: bool,
    /// The secondary's Raft cluster id.
    #[serde(default)]
    pub(super) raft_id: Option<[u8; 16]>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Greeting {
    Welcome(Welcome),
    /// From a standby: the active node's cluster address.
    Redirect(String),
    Refused(String),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Welcome {
    pub(super) cluster_id: String,
    pub(super) epochs: Vec<u64>,
    pub(super) node: Node,
    /// The size of a full copy; zero if unknown.
    #[serde(default)]
    pub(super) state_bytes: u64,
    /// The primary understands a [`Claim`].
    #[serde(default)]
    pub(super) has_claims: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Ask {
    /// Replaces the activation token's certificate with this one.
    Enroll(Blob),
    Poll(Poll),
    Claim(Claim),
}

/// A secondary's request to take over from its demoted primary.
#[derive(Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) epoch: Option<u64>,
    pub(super) position: Position,
    /// It will take over whatever the verdict.
    pub(super) force: bool,
}

/// The response to a [`Claim`]; the error is for the operator.
pub(super) type Verdict = Result<(), String>;

#[derive(Serialize, Deserialize)]
pub(super) struct Poll {
    /// The epoch whose log the position's index refers to.
    pub(super) epoch: Option<u64>,
    pub(super) position: Position,
    pub(super) wants_copy: bool,
    pub(super) time_ms: u64,
}

/// Announces the changes that take a secondary to `position`.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Round {
    pub(super) position: Position,
    /// The changes start from empty storage.
    pub(super) is_copy: bool,
    /// Present in a copy, and when they differ from the secondary's.
    pub(super) keys: Option<Keys>,
    /// Repeats the setting in `keys`, for a secondary that could not store it when they came.
    #[serde(default)]
    pub(super) emergency_unseal: bool,
    /// The primary has lost the secondary's position. Nothing else is set, and nothing follows.
    #[serde(default)]
    pub(super) is_ahead: bool,
    /// The primary's earlier timelines, when the secondary enters a new one.
    #[serde(default)]
    pub(super) timelines: Option<Vec<Mark>>,
    /// Says which other secondary has taken over from this primary.
    #[serde(default)]
    pub(super) superseded: Option<String>,
    pub(super) addresses: Vec<String>,
    pub(super) time_ms: u64,
}

/// A log index and the replicated operations of its transaction, or a part of a copy.
pub(super) type Change = (u64, Vec<Operation>);

impl Round {
    /// The position of a secondary that has applied only the changes up to `point`.
    pub(super) fn partly(&self, point: Point) -> Position {
        Position {
            point,
            keys_id: self.position.keys_id.clone(),
            is_final: false,
            mark: self.position.mark,
            is_partial: true,
            has_schedule: self.position.has_schedule,
        }
    }
}

/// Roughly the encoded size; never zero.
pub(super) fn bytes_of(operation: &Operation) -> usize {
    match operation {
        Operation::Put { key, value } => 16 + key.len() + value.len(),
        Operation::Delete { key } => 16 + key.len(),
    }
}

pub(super) struct Wire<S = PeerStream>(BufWriter<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(BufWriter::with_capacity(64 << 10, stream))
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> Result<()> {
        self.write(&to_json(message)).await?;
        within(FRAME_TIMEOUT, self.0.flush()).await
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let json = Zeroizing::new(self.read(MESSAGE_BYTES_MAX).await?);
        serde_json::from_slice(&json).map_err(|_| failed("malformed replication message"))
    }

    pub(super) async fn send_change(&mut self, change: &Change) -> Result<()> {
        self.write(&codec::encode(change)).await
    }

    pub(super) async fn end_round(&mut self) -> Result<()> {
        self.write(&[]).await?;
        within(FRAME_TIMEOUT, self.0.flush()).await
    }

    /// `None` at the end of the round.
    pub(super) async fn receive_change(&mut self) -> Result<Option<Change>> {
        let frame = self.read(codec::DECODE_BYTES_MAX).await?;
        if frame.is_empty() {
            return Ok(None);
        }
        let change: Change = codec::decode("replicated change", &frame).map_err(failed)?;
        match change.1.is_empty() || change.1.iter().map(key_of).any(is_local) {
            true => Err(failed(
                "the primary sent an empty change or a cluster-local entry",
            )),
            false => Ok(Some(change)),
        }
    }

    async fn write(&mut self, payload: &[u8]) -> Result<()> {
        let length = u32::try_from(payload.len()).map_err(failed)?;
        within(FRAME_TIMEOUT, async {
            self.0.write_u32(length).await?;
            self.0.write_all(payload).await
        })
        .await
    }

    async fn read(&mut self, bytes_max: usize) -> Result<Vec<u8>> {
        within(FRAME_TIMEOUT, async {
            let length = self.0.read_u32().await? as usize;
            if bytes_max < length {
                return Err(std::io::Error::other(format!(
                    "frame of {length} bytes exceeds the limit of {bytes_max}"
                )));
            }
            let mut payload = vec![0; length];
            self.0.read_exact(&mut payload).await?;
            Ok(payload)
        })
        .await
    }
}

pub(super) async fn within<T, E: ToString>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    let result = tokio::time::timeout(limit, work).await;
    result
        .map_err(|_| failed(format!("timed out after {limit:?}")))?
        .map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn received(bytes: &[u8]) -> Result<Option<Change>> {
        Wire::new(std::io::Cursor::new(bytes.to_vec()))
            .receive_change()
            .await
    }

    async fn deletion(key: &str) -> Vec<u8> {
        let mut wire = Wire::new(std::io::Cursor::new(Vec::new()));
        wire.send_change(&(
            7,
            vec![Operation::Delete {
                key: key.to_owned(),
            }],
        ))
        .await
        .unwrap();
        wire.0.buffer().to_vec()
    }

    #[tokio::test]
    async fn truncated_oversized_and_cluster_local_changes_are_rejected() {
        let frame = deletion("logical/a").await;
        assert_eq!(received(&frame).await.unwrap().unwrap().0, 7);
        for length in 0..frame.len() {
            assert!(received(&frame[..length]).await.is_err());
        }
        assert!(
            received(&[0xff; 8])
                .await
                .unwrap_err()
                .to_string()
                .contains("exceeds")
        );
        for key in ["core/dr/state", "core/keyring", "core/raft/tls"] {
            assert!(received(&deletion(key).await).await.is_err());
        }
    }
}
