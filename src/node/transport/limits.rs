//! Limits on inbound connections, and on the log lines about those that fail.
//!
//! Any client can connect and stay silent. If the listener refused new connections at the limit, a
//! few such clients a second would keep all members out. So it evicts the oldest handshake: a
//! member needs only milliseconds, and the slowest client is the least likely to be one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::settings::TransportSettings;
use crate::lock::Lock;

pub(super) struct Limits {
    pub(super) unauthenticated: Arc<Handshakes>,
    /// Clients that have passed TLS, but not yet the peer handshake.
    pub(super) authenticated: Arc<Handshakes>,
    pub(super) connections: Semaphore,
    pub(super) log: LogLimit,
}

impl Limits {
    pub(super) fn new(settings: &TransportSettings) -> Self {
        Self {
            unauthenticated: Handshakes::new(settings.handshakes_max),
            authenticated: Handshakes::new(settings.handshakes_max),
            connections: Semaphore::new(settings.connections_max),
            log: LogLimit::default(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Handshakes {
    count_max: usize,
    pending: Mutex<Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    started: u64,
    tokens: BTreeMap<u64, CancellationToken>,
}

/// A handshake in progress, until dropped.
#[derive(Debug)]
pub(super) struct Handshake {
    all: Arc<Handshakes>,
    number: u64,
    pub(super) evicted: CancellationToken,
}

impl Handshakes {
    fn new(count_max: usize) -> Arc<Self> {
        assert!(0 < count_max, "handshakes_max must be positive");
        Arc::new(Self {
            count_max,
            pending: Mutex::default(),
        })
    }

    /// Evicts the oldest handshake if the limit is reached.
    pub(super) fn begin(self: &Arc<Self>) -> Handshake {
        let mut pending = self.pending.locked();
        if self.count_max <= pending.tokens.len()
            && let Some((_, oldest)) = pending.tokens.pop_first()
        {
            oldest.cancel();
        }
        pending.started += 1;
        let (number, evicted) = (pending.started, CancellationToken::new());
        pending.tokens.insert(number, evicted.clone());
        assert!(pending.tokens.len() <= self.count_max);
        Handshake {
            all: Arc::clone(self),
            number,
            evicted,
        }
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.all.pending.locked().tokens.remove(&self.number);
    }
}

/// Limits the rate of log lines, so that no client can fill the disk with them.
#[derive(Debug, Default)]
pub(super) struct LogLimit(Mutex<Option<(Instant, u32)>>);

const LOG_LINES_MAX: u32 = 10;
const LOG_WINDOW: Duration = Duration::from_secs(10);

impl LogLimit {
    pub(super) fn allows(&self, now: Instant) -> bool {
        let mut window = self.0.locked();
        window.take_if(|(since, _)| LOG_WINDOW <= now.duration_since(*since));
        let (_, lines) = window.get_or_insert((now, 0));
        *lines = lines.saturating_add(1);
        *lines <= LOG_LINES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_handshake_is_evicted() {
        let handshakes = Handshakes::new(2);
        let (first, second) = (handshakes.begin(), handshakes.begin());
        drop(first);
        let third = handshakes.begin();
        assert!(!second.evicted.is_cancelled());
        let fourth = handshakes.begin();
        assert!(second.evicted.is_cancelled());
        assert!(!third.evicted.is_cancelled() && !fourth.evicted.is_cancelled());
        drop(second);
        assert_eq!(handshakes.pending.locked().tokens.len(), 2);
    }

    #[test]
    fn log_limit_resets_after_its_window() {
        let (limit, start) = (LogLimit::default(), Instant::now());
        let allowed = (0..100).filter(|_| limit.allows(start)).count();
        assert_eq!(allowed, 10);
        assert!(limit.allows(start + LOG_WINDOW));
    }
}
