//! `max_unauthenticated_memory`: the memory of all requests in progress that have no valid token.
//!
//! A source may hold three quarters of what the others leave, so one address never takes it
//! all. Nothing waits here, because a waiting request would itself take memory.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_server::vault::Source;

/// A request up to this cost takes about as much as its connection.
pub(super) const SMALL_BYTES: usize = 96 << 10;
/// What a source may hold in small requests even if many others have filled the budget.
const GUARANTEED_BYTES: usize = 2 * SMALL_BYTES;
const DEFAULT_BYTES: usize = 48 << 20;

#[derive(Default)]
pub(super) struct Budget(Mutex<Ledger>);

#[derive(Default)]
struct Ledger {
    limit: Option<usize>,
    used: usize,
    by_source: HashMap<Source, usize>,
}

/// One request's part of the budget, which is released on drop.
pub(super) struct Share {
    budget: Arc<Budget>,
    source: Source,
    bytes: usize,
}

impl Budget {
    pub(super) fn set_limit(&self, bytes: Option<usize>) {
        self.ledger().limit = bytes;
    }

    /// An empty share.
    pub(super) fn share(self: &Arc<Self>, source: Source) -> Share {
        Share {
            budget: Arc::clone(self),
            source,
            bytes: 0,
        }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Share {
    /// Returns whether the share now has at least `bytes`.
    pub(super) fn grow_to(&mut self, bytes: usize) -> bool {
        let Some(more) = bytes.checked_sub(self.bytes).filter(|more| 0 < *more) else {
            return true;
        };
        let mut ledger = self.budget.ledger();
        let held = ledger.by_source.get(&self.source).copied().unwrap_or(0);
        let left = (ledger.limit.unwrap_or(DEFAULT_BYTES)).saturating_sub(ledger.used - held);
        let guaranteed = if bytes <= SMALL_BYTES {
            GUARANTEED_BYTES
        } else {
            0
        };
        if guaranteed.max(left / 4 * 3) < held + more {
            return false;
        }
        ledger.by_source.insert(self.source, held + more);
        ledger.used += more;
        self.bytes = bytes;
        true
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut ledger = self.budget.ledger();
        ledger.used -= self.bytes;
        match ledger.by_source.remove(&self.source) {
            Some(held) if self.bytes < held => {
                ledger.by_source.insert(self.source, held - self.bytes);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(budget: &Arc<Budget>, host: u8, bytes: usize) -> Vec<Share> {
        let source = Some([10, 0, 0, host].into()).into();
        let shares = std::iter::repeat_with(|| budget.share(source));
        shares
            .map_while(|mut share| share.grow_to(bytes).then_some(share))
            .collect()
    }

    #[test]
    fn every_source_is_served_and_everything_returns() {
        let budget = Arc::<Budget>::default();
        let large: Vec<_> = (0..50).map(|host| fill(&budget, host, 1 << 20)).collect();
        assert_eq!(
            [large[0].len(), large[1].len(), large[49].len()],
            [36, 9, 0]
        );
        let small: Vec<_> = (50..99)
            .map(|host| fill(&budget, host, SMALL_BYTES))
            .collect();
        assert!(small.iter().all(|shares| 2 <= shares.len()));
        drop((large, small));
        let ledger = budget.ledger();
        assert!(ledger.used == 0 && ledger.by_source.is_empty());
    }
}
