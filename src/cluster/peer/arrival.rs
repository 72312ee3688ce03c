//! How much of a snapshot has arrived, for people to see. Whoever receives
//! writes, anybody reads, and nobody waits.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use super::snapshot::SnapshotOffer;
use super::transport::SnapshotProgress;
use crate::types::LogIndex;

/// The newest snapshot offered to this node. It stays after its stream was cut,
/// which is resumed, and after its end, when it is still to be installed.
#[derive(Default)]
pub(super) struct ArrivalBoard(Mutex<Option<Arrival>>);

struct Arrival {
    index: LogIndex,
    bytes: u64,
    held: Arc<AtomicU64>,
}

impl ArrivalBoard {
    /// A stream begins; `held` counts the bytes that are here.
    pub(super) fn begin(&self, offer: &SnapshotOffer, held: &Arc<AtomicU64>) {
        let arrival = Arrival {
            index: offer.id.index,
            bytes: offer.bytes,
            held: Arc::clone(held),
        };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(arrival);
    }

    /// How far a snapshot has come that holds more than `applied`.
    pub(super) fn beyond(&self, applied: LogIndex) -> Option<SnapshotProgress> {
        let newest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
    use crate::peer::SnapshotId;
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
        let board = ArrivalBoard::default();
        assert_eq!(board.beyond(LogIndex(0)), None);
        let held = Arc::new(AtomicU64::new(0));
        board.begin(&offer(7, 100), &held);
        for bytes_held in [0, 40, 100] {
            held.store(bytes_held, Ordering::Relaxed);
            let expected = SnapshotProgress {
                held: bytes_held,
                bytes: 100,
            };
            assert_eq!(board.beyond(LogIndex(6)), Some(expected));
        }
        assert_eq!(board.beyond(LogIndex(7)), None);
    }

    #[test]
    fn arrival_of_a_newer_stream_replaces_the_older() {
        let board = ArrivalBoard::default();
        board.begin(&offer(7, 100), &Arc::new(AtomicU64::new(90)));
        board.begin(&offer(9, 200), &Arc::new(AtomicU64::new(5)));
        let expected = SnapshotProgress {
            held: 5,
            bytes: 200,
        };
        assert_eq!(board.beyond(LogIndex(0)), Some(expected));
    }
}
