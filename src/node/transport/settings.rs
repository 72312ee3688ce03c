//! The transport's limits and timeouts, and the state that it shares with the node.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::hello::DurableEnd;
use super::witness::Witness;
use crate::lock::Lock;

#[derive(Clone, Debug)]
pub struct TransportSettings {
    pub listen: SocketAddr,
    /// Per peer.
    pub queue_messages_max: usize,
    /// Per peer. An empty queue accepts a message of any size.
    pub queue_bytes_max: usize,
    /// Concurrent inbound handshakes.
    pub handshakes_max: usize,
    /// Open inbound connections.
    pub connections_max: usize,
    /// Per outbound stream.
    pub snapshot_bytes_per_second: Option<u64>,
    pub timing: Timing,
    pub witness: Arc<Witness>,
    pub durable: Arc<OwnDurableEnd>,
    /// Set while this node's disk lacks free space.
    pub is_full: Arc<AtomicBool>,
}

impl TransportSettings {
    #[must_use]
    pub fn new(listen: SocketAddr) -> Self {
        Self {
            listen,
            queue_messages_max: 4096,
            queue_bytes_max: 64 << 20,
            handshakes_max: 128,
            connections_max: 512,
            snapshot_bytes_per_second: None,
            timing: Timing::default(),
            witness: Arc::default(),
            durable: Arc::default(),
            is_full: Arc::default(),
        }
    }
}

/// The transport's timeouts and intervals.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Name resolution and TCP connection.
    pub connect: Duration,
    /// The TLS and peer handshakes together.
    pub handshake: Duration,
    /// Between pings on an outgoing connection.
    pub ping_interval: Duration,
    /// A connection without a pong for this long is closed.
    pub liveness: Duration,
    /// First pause between attempts.
    pub backoff_min: Duration,
    /// Longest pause between attempts.
    pub backoff_max: Duration,
    /// First pause after a lasting refusal.
    pub refused_min: Duration,
    /// Longest pause after lasting refusals.
    pub refused_max: Duration,
    /// A snapshot stream without progress for this long is closed.
    pub snapshot_patience: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(2),
            handshake: Duration::from_secs(10),
            ping_interval: Duration::from_secs(1),
            liveness: Duration::from_secs(5),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            refused_min: Duration::from_secs(1),
            refused_max: Duration::from_secs(30),
            snapshot_patience: Duration::from_secs(30),
        }
    }
}

/// This node's durable end, as the WAL's writer last set it.
#[derive(Debug, Default)]
pub struct OwnDurableEnd(Mutex<DurableEnd>);

impl OwnDurableEnd {
    /// Must be called before any message acknowledges `end`.
    pub fn set(&self, end: DurableEnd) {
        *self.0.locked() = end;
    }

    /// The latest value.
    #[must_use]
    pub fn now(&self) -> DurableEnd {
        *self.0.locked()
    }
}
