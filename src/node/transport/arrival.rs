//! The inbound snapshot stream: at most one at a time, and its progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio_util::sync::CancellationToken;

use super::snapshot::{SnapshotOffer, SnapshotProgress};
use crate::lock::Lock;
use crate::types::LogIndex;

#[derive(Default)]
pub(super) struct Arrivals {
    /// Outlives its stream: an interrupted one resumes, and a complete one awaits installation.
    newest: Mutex<Option<Arrival>>,
    /// Ends the current stream.
    stop: Mutex<CancellationToken>,
    /// Held while a sink is open.
    pub(super) sink_slot: Arc<tokio::sync::Mutex<()>>,
}

struct Arrival {
    index: LogIndex,
    bytes: u64,
    held: Arc<AtomicU64>,
}

impl Arrivals {
    /// Ends the current stream, if any. The next stream will cancel `stop`.
    pub(super) fn supersede(&self, stop: CancellationToken) {
        std::mem::replace(&mut *self.stop.locked(), stop).cancel();
    }

    /// `held` counts the bytes received.
    pub(super) fn begin(&self, offer: &SnapshotOffer, held: &Arc<AtomicU64>) {
        *self.newest.locked() = Some(Arrival {
            index: offer.id.index,
            bytes: offer.bytes,
            held: Arc::clone(held),
        });
    }

    /// The progress of the newest snapshot, if it covers more than `applied`.
    pub(super) fn beyond(&self, applied: LogIndex) -> Option<SnapshotProgress> {
        let newest = self.newest.locked();
        let arrival = newest.as_ref().filter(|arrival| applied < arrival.index)?;
        Some(SnapshotProgress {
            held: arrival.held.load(Ordering::Relaxed),
            bytes: arrival.bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::SnapshotId;
    use crate::types::{SnapshotMeta, Term};

    fn offer(index: u64, bytes: u64) -> SnapshotOffer {
        let id = SnapshotId {
            index: LogIndex(index),
            term: Term(1),
            sha256: [0; 32],
        };
        let meta = SnapshotMeta {
            index: id.index,
            term: id.term,
            ..SnapshotMeta::default()
        };
        SnapshotOffer { id, bytes, meta }
    }

    #[test]
    fn arrival_grows_and_is_shown_until_it_is_applied() {
        let arrivals = Arrivals::default();
        assert_eq!(arrivals.beyond(LogIndex(0)), None);
        let held = Arc::new(AtomicU64::new(0));
        arrivals.begin(&offer(7, 100), &held);
        for bytes_held in [0, 40, 100] {
            held.store(bytes_held, Ordering::Relaxed);
            let expected = SnapshotProgress {
                held: bytes_held,
                bytes: 100,
            };
            assert_eq!(arrivals.beyond(LogIndex(6)), Some(expected));
        }
        assert_eq!(arrivals.beyond(LogIndex(7)), None);
    }

    #[test]
    fn arrival_of_a_newer_stream_replaces_the_older() {
        let arrivals = Arrivals::default();
        arrivals.begin(&offer(7, 100), &Arc::new(AtomicU64::new(90)));
        arrivals.begin(&offer(9, 200), &Arc::new(AtomicU64::new(5)));
        let expected = SnapshotProgress {
            held: 5,
            bytes: 200,
        };
        assert_eq!(arrivals.beyond(LogIndex(0)), Some(expected));
    }
}
