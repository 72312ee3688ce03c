//! One peer's send queue and connection status.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::io::{BufWriter, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio_rustls::TlsStream;
use tokio_util::sync::CancellationToken;

use super::direct::Direct;
use super::frame;
use super::message::PeerMessage;
use super::settings::TransportSettings;
use super::snapshot::SnapshotProgress;
use crate::lock::Lock;
use crate::types::NodeId;

/// The Raft loop must not spend long on encrypting, so the task writes larger messages.
const DIRECT_BYTES_MAX: usize = 48 << 10;

pub(super) type Queue = mpsc::Receiver<PeerMessage>;

pub(super) struct Peer {
    pub(super) id: NodeId,
    pub(super) stop: CancellationToken,
    /// Ends the backoff before the next dial.
    pub(super) wake: Notify,
    /// Closes the current connection, after which the node dials again.
    pub(super) disconnect: Notify,
    pub(super) direct: Direct<BufWriter<WriteHalf<TlsStream<TcpStream>>>>,
    sender: mpsc::Sender<PeerMessage>,
    queued_bytes: AtomicUsize,
    queue_bytes_max: usize,
    sent: AtomicU64,
    dropped: AtomicU64,
    /// Its counters are stale: the atomics keep the lock off the path of each message.
    status: Mutex<PeerState>,
}

/// The state of the outbound connection to a peer.
#[derive(Clone, Debug, Default)]
pub struct PeerState {
    pub connected: bool,
    pub round_trip: Option<Duration>,
    pub last_error: Option<String>,
    pub messages_sent: u64,
    pub messages_dropped: u64,
    pub queued_bytes: usize,
    /// Identifies its credentials. `None` before the first pong of a connection.
    pub fingerprint: Option<[u8; 8]>,
    /// Whether its disk has free space. `None` before the first pong of a connection.
    pub has_room: Option<bool>,
    pub snapshot: Option<SnapshotProgress>,
    /// Another node has responded at one of this peer's addresses.
    pub(super) was_misdirected: bool,
    /// Set if the last attempt to connect was rejected.
    pub(super) rejection: Option<Rejection>,
    pub(super) failing_since: Option<tokio::time::Instant>,
}

/// Why a peer that is running does not accept this node.
#[derive(Clone, Debug)]
pub enum Rejection {
    /// The two have no TLS key in common.
    Keys,
    /// The peer's reason, which retrying does not change.
    Goodbye(String),
}

impl Peer {
    pub(super) fn new(
        id: NodeId,
        settings: &TransportSettings,
        stop: CancellationToken,
    ) -> (Arc<Self>, Queue) {
        let (sender, queue) = mpsc::channel(settings.queue_messages_max);
        let peer = Self {
            id,
            stop,
            wake: Notify::new(),
            disconnect: Notify::new(),
            direct: Direct::new(),
            sender,
            queued_bytes: AtomicUsize::new(0),
            queue_bytes_max: settings.queue_bytes_max,
            sent: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            status: Mutex::default(),
        };
        (Arc::new(peer), queue)
    }

    /// The Raft loop must not wait, so a full queue drops the message, as the network might.
    pub(super) fn push(&self, mut message: PeerMessage) {
        let bytes = message.size();
        // A message must not overtake those in the queue.
        if bytes <= DIRECT_BYTES_MAX && self.queued_bytes.load(Ordering::Acquire) == 0 {
            let encode = |message: PeerMessage| {
                let encoded = message.encode();
                frame::encode(encoded.kind, &encoded.payload)
            };
            match self.direct.write(message, encode) {
                Ok(()) => return self.count_sent(),
                Err(unsent) => message = unsent,
            }
        }
        let before = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let fits = before == 0 || before + bytes <= self.queue_bytes_max;
        if !fits || self.sender.try_send(message).is_err() {
            self.release(bytes);
            self.count_dropped();
        }
    }

    pub(super) fn state(&self) -> PeerState {
        let status = self.status().clone();
        PeerState {
            fingerprint: status.fingerprint.filter(|_| status.connected),
            has_room: status.has_room.filter(|_| status.connected),
            messages_sent: self.sent.load(Ordering::Relaxed),
            messages_dropped: self.dropped.load(Ordering::Relaxed),
            queued_bytes: self.queued_bytes.load(Ordering::Relaxed),
            ..status
        }
    }

    pub(super) fn count_sent(&self) {
        self.sent.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_dropped(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn status(&self) -> MutexGuard<'_, PeerState> {
        self.status.locked()
    }

    /// Accounts for a message of this size that has left the queue.
    pub(super) fn release(&self, bytes: usize) {
        let before = self.queued_bytes.fetch_sub(bytes, Ordering::Release);
        assert!(bytes <= before, "released more bytes than were queued");
    }

    pub(super) fn drop_queued(&self, queue: &mut Queue) {
        while let Ok(message) = queue.try_recv() {
            self.release(message.size());
            self.count_dropped();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::message::Message;
    use crate::types::{Entry, EntryPayload, LogIndex, Millis, Term};

    fn heartbeat() -> PeerMessage {
        PeerMessage::Raft(Message::HeartbeatResponse {
            term: Term(1),
            read_context: 0,
            patience: Millis(0),
            checkpoints: Vec::new(),
        })
    }

    fn append(bytes: usize) -> PeerMessage {
        let entry = Entry {
            index: LogIndex(1),
            term: Term(1),
            payload: EntryPayload::Command(Arc::from(vec![0; bytes])),
        };
        PeerMessage::Raft(Message::AppendEntries {
            term: Term(1),
            prev_index: LogIndex(0),
            prev_term: Term(0),
            entries: vec![entry],
            commit_index: LogIndex(0),
            read_context: 0,
        })
    }

    fn peer(messages: usize, bytes: usize) -> (Arc<Peer>, Queue) {
        let settings = TransportSettings {
            queue_messages_max: messages,
            queue_bytes_max: bytes,
            ..TransportSettings::new("127.0.0.1:0".parse().expect("address"))
        };
        Peer::new(NodeId(2), &settings, CancellationToken::new())
    }

    #[test]
    fn queue_full_by_count_drops_and_counts() {
        let (peer, _queue) = peer(3, 1 << 20);
        for _ in 0..10 {
            peer.push(heartbeat());
        }
        assert_eq!(peer.state().messages_dropped, 7);
        assert_eq!(peer.state().queued_bytes, 3 * heartbeat().size());
    }

    #[test]
    fn queue_full_by_bytes_drops_and_counts() {
        let (peer, mut queue) = peer(100, 2500);
        for _ in 0..10 {
            peer.push(append(1000));
        }
        assert_eq!(peer.state().messages_dropped, 8);
        peer.drop_queued(&mut queue);
        assert_eq!(peer.state().queued_bytes, 0);
        assert_eq!(peer.state().messages_dropped, 10);
    }

    #[test]
    fn message_beyond_the_limit_fits_into_an_empty_queue() {
        let (peer, _queue) = peer(100, 2500);
        peer.push(append(10_000));
        assert_eq!(peer.state().messages_dropped, 0);
        peer.push(heartbeat());
        assert_eq!(peer.state().messages_dropped, 1);
    }
}
