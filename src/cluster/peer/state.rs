//! The released form of a peer's connection state.

use std::time::Duration;

use holdfast_node::transport::{self, SnapshotProgress};

use crate::membership::KeyringDigest;

/// The state of the outbound connection to a peer.
#[derive(Clone, Debug, Default)]
pub struct PeerState {
    /// Whether a connection has completed its handshake and is open.
    pub connected: bool,
    /// The last ping's round trip.
    pub round_trip: Option<Duration>,
    /// Why the last attempt or connection failed.
    pub last_error: Option<String>,
    /// Messages written to it.
    pub messages_sent: u64,
    /// Messages dropped: queue full, or no connection.
    pub messages_dropped: u64,
    /// Bytes waiting now, approximately.
    pub queued_bytes: usize,
    /// The keyring that it reports; `None` while not connected.
    pub keyring: Option<KeyringDigest>,
    /// Whether its disk has free space; `None` until it reports on this connection.
    pub has_room: Option<bool>,
    /// The progress of the snapshot that is being sent to it.
    pub snapshot: Option<SnapshotProgress>,
}

pub fn peer_state(state: transport::PeerState) -> PeerState {
    PeerState {
        connected: state.connected,
        round_trip: state.round_trip,
        last_error: state.last_error,
        messages_sent: state.messages_sent,
        messages_dropped: state.messages_dropped,
        queued_bytes: state.queued_bytes,
        keyring: state.fingerprint.map(KeyringDigest),
        has_room: state.has_room,
        snapshot: state.snapshot,
    }
}
