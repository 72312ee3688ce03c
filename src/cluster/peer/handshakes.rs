//! Connections that have not proved anything yet: how many there may be, and
//! how much is said about those that fail.
//!
//! Anybody can open connections and say nothing. If newcomers were turned away
//! then, a few strangers a second would keep all members out. So the oldest
//! gives way: a member needs some milliseconds, and whoever waits for longest
//! is the least likely to be one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

/// Those under way.
#[derive(Debug)]
pub(super) struct Handshakes {
    count_max: usize,
    under_way: Mutex<UnderWay>,
}

#[derive(Debug, Default)]
struct UnderWay {
    begun: u64,
    cuts: BTreeMap<u64, CancellationToken>,
}

/// One of them, until dropped.
#[derive(Debug)]
pub(super) struct Handshake {
    all: Arc<Handshakes>,
    number: u64,
    /// Cancelled when it has to give way.
    pub(super) cut: CancellationToken,
}

impl Handshakes {
    pub(super) fn new(count_max: usize) -> Arc<Self> {
        assert!(0 < count_max, "somebody must be let in");
        Arc::new(Self {
            count_max,
            under_way: Mutex::default(),
        })
    }

    /// Makes room for another.
    pub(super) fn begin(self: &Arc<Self>) -> Handshake {
        let mut under_way = self.lock();
        if self.count_max <= under_way.cuts.len()
            && let Some((_, oldest)) = under_way.cuts.pop_first()
        {
            oldest.cancel();
        }
        under_way.begun += 1;
        let (number, cut) = (under_way.begun, CancellationToken::new());
        under_way.cuts.insert(number, cut.clone());
        Handshake {
            all: Arc::clone(self),
            number,
            cut,
        }
    }

    fn lock(&self) -> MutexGuard<'_, UnderWay> {
        // Every change is whole at each step: a panic elsewhere harmed nothing.
        self.under_way
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.all.lock().cuts.remove(&self.number);
    }
}

/// Lets a few lines into the log in a while, so that nobody fills a disk with
/// them from outside.
#[derive(Debug, Default)]
pub(super) struct Complaints(Mutex<Option<(Instant, u32)>>);

/// Lines in each while.
const LINES_MAX: u32 = 10;
const WHILE: Duration = Duration::from_secs(10);

impl Complaints {
    /// Whether another line may be written.
    pub(super) fn may_speak(&self) -> bool {
        self.may_speak_at(Instant::now())
    }

    fn may_speak_at(&self, now: Instant) -> bool {
        let mut spoken = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut *spoken {
            Some((since, lines)) if now.duration_since(*since) < WHILE => {
                *lines = lines.saturating_add(1);
                *lines <= LINES_MAX
            }
            other => {
                *other = Some((now, 1));
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_handshake_gives_way() {
        let handshakes = Handshakes::new(2);
        let (first, second) = (handshakes.begin(), handshakes.begin());
        drop(first);
        let third = handshakes.begin();
        assert!(!second.cut.is_cancelled());
        let fourth = handshakes.begin();
        assert!(second.cut.is_cancelled());
        assert!(!third.cut.is_cancelled() && !fourth.cut.is_cancelled());
        drop(second);
        assert_eq!(handshakes.lock().cuts.len(), 2);
    }

    #[test]
    fn complaints_are_heard_again_after_a_while() {
        let (complaints, start) = (Complaints::default(), Instant::now());
        let heard = (0..100).filter(|_| complaints.may_speak_at(start)).count();
        assert_eq!(heard, 10);
        assert!(complaints.may_speak_at(start + WHILE));
    }
}
