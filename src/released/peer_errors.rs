//! The released errors of the peer transport.

use std::io;
use std::time::Duration;

use holdfast_node::transport::frame::FrameError;
use holdfast_node::transport::{self, Goodbye, GreetingError, Refuser, SourceError};

use crate::types::NodeId;

/// Why a peer could not be reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Neither the membership nor a handshake gave an address.
    #[error("the address of node {0} is not known")]
    NoAddress(NodeId),
    /// This node is sealed.
    #[error("cannot connect to {address}: no raft TLS keyring is loaded")]
    NoKeyring { address: String },
    /// The name does not resolve.
    #[error("failed to resolve {address}")]
    Resolve { address: String, source: io::Error },
    /// The TCP connection failed.
    #[error("failed to connect to {address}")]
    Connect { address: String, source: io::Error },
    /// The server lacks the cluster's keys, or refused this node's.
    #[error("TLS handshake with {address} failed")]
    Tls { address: String, source: io::Error },
    /// One side refused the other.
    #[error("peer handshake with {address} failed")]
    Greeting {
        address: String,
        source: GreetingError,
    },
    /// A stage exceeded its timeout.
    #[error("{stage} {address}: timed out after {limit:?}")]
    TimedOut {
        stage: &'static str,
        address: String,
        limit: Duration,
    },
}

impl DialError {
    /// The reason for a refusal, and which side refused.
    #[must_use]
    pub fn goodbye(&self) -> Option<(&Goodbye, Refuser)> {
        let Self::Greeting { source, .. } = self else {
            return None;
        };
        match source {
            GreetingError::RefusedByPeer(goodbye) => Some((goodbye, Refuser::Peer)),
            GreetingError::Refused { goodbye, .. } => Some((goodbye, Refuser::This)),
            _ => None,
        }
    }
}

mirror! {
    enum transport::DialError => DialError {
        NoAddress(peer), Resolve { address, source }, Connect { address, source },
        Tls { address, source }, TimedOut { stage, address, limit },
    } else {
        Source::NoCredentials { address } => Self::NoKeyring { address },
        Source::Handshake { address, source } => Self::Greeting { address, source },
    }
}

/// A snapshot that was not delivered.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotSendError {
    /// The peer could not be reached.
    #[error("failed to send snapshot to {peer}")]
    Dial { peer: NodeId, source: DialError },
    /// The peer does not want it, or could not stage it.
    #[error("failed to send snapshot to {peer}: the peer refused: {goodbye}")]
    Refused { peer: NodeId, goodbye: Goodbye },
    /// The peer received all of it, but could not verify or stage it.
    #[error(
        "failed to send snapshot to {peer}: the peer rejected it after the transfer: {goodbye}"
    )]
    NotStaged { peer: NodeId, goodbye: Goodbye },
    /// The connection failed.
    #[error("failed to send snapshot to {peer}, {sent} of {bytes} bytes sent")]
    Cut {
        peer: NodeId,
        sent: u64,
        bytes: u64,
        source: FrameError,
    },
    /// The stream made no progress.
    #[error(
        "failed to send snapshot to {peer}, {sent} of {bytes} bytes sent: no progress within \
         {patience:?}"
    )]
    Stalled {
        peer: NodeId,
        sent: u64,
        bytes: u64,
        patience: Duration,
    },
    /// The peer violated the protocol.
    #[error("failed to send snapshot to {peer}: unexpected {found} from the peer")]
    Protocol { peer: NodeId, found: String },
    /// The file cannot be read.
    #[error("failed to read snapshot at byte {offset}")]
    Source { offset: u64, source: SourceError },
}

impl SnapshotSendError {
    /// Whether the file that was sent may be the reason.
    #[must_use]
    pub fn casts_doubt_on_the_file(&self) -> bool {
        matches!(self, Self::NotStaged { .. } | Self::Source { .. })
    }
}

mirror! {
    enum transport::SnapshotSendError => SnapshotSendError {
        Dial { peer, source }, Refused { peer, goodbye }, NotStaged { peer, goodbye },
        Protocol { peer, found }, Source { offset, source },
    } else {
        Source::Interrupted { peer, sent, bytes, source } => Self::Cut { peer, sent, bytes, source },
        Source::Stalled { peer, sent, bytes, limit: patience } =>
            Self::Stalled { peer, sent, bytes, patience },
    }
}
