//! How long the application takes for a command. That bounds the batches and the backlog by time, so
//! a slow state machine refuses a command instead of leaving its outcome unknown.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::Error;

/// A batch ends after this much work, so that its first reply does not wait for its last command.
const BATCH_TIME: Duration = Duration::from_millis(20);
/// The node refuses a command that would wait longer for those before it.
const BACKLOG_MAX: Duration = Duration::from_secs(2);
/// An estimate needs either this many commands or this much time, so that one hiccup makes none.
const SAMPLE_MIN: (u32, Duration) = (64, Duration::from_millis(250));
/// Beyond either, the sample counts half, so that the estimate follows a change of the load.
const SAMPLE_MAX: (u32, Duration) = (1024, Duration::from_secs(2));
/// Reading the clock costs as much as a trivial command. So commands that take less than this are
/// timed in groups of so many.
const GROUPED: (Duration, u32) = (Duration::from_micros(2), 16);
/// Without an estimate, this many commands may be pending, and the others wait.
const PROBES_MAX: usize = 16;
const PROBE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The estimate, for all threads.
pub struct Pace {
    /// 0 while there is none.
    nanoseconds_per_command: AtomicU64,
    /// Closed once there is one.
    probes: Semaphore,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            nanoseconds_per_command: AtomicU64::new(0),
            probes: Semaphore::new(PROBES_MAX),
        }
    }
}

impl Pace {
    /// Whether `backlog` entries take too long. A single slow command always gets its turn.
    pub fn is_overloaded(&self, backlog: u64) -> bool {
        let cost = self.nanoseconds_per_command.load(Relaxed);
        BACKLOG_MAX < Duration::from_nanos(cost.saturating_mul(backlog))
    }

    /// Holds back a burst until there is an estimate. The caller keeps the result while it proposes.
    pub async fn admit(&self) -> Result<Option<SemaphorePermit<'_>>, Error> {
        if self.probes.is_closed() {
            return Ok(None);
        }
        // The semaphore is fair, so commands keep their order.
        let permit = tokio::time::timeout(PROBE_WAIT_MAX, self.probes.acquire()).await;
        permit.map(Result::ok).map_err(|_| Error::Busy)
    }
}

/// Measures on the thread that applies.
pub struct Meter {
    pace: Arc<Pace>,
    /// The count of recent commands, and their time.
    sample: (u32, Duration),
    batch: Duration,
    /// When the commands began that are not counted yet, and how many of them have ended.
    group: Option<(Instant, u32)>,
}

impl Meter {
    pub fn new(pace: Arc<Pace>) -> Self {
        Self {
            pace,
            sample: (0, Duration::ZERO),
            batch: Duration::ZERO,
            group: None,
        }
    }

    pub fn begin_command(&mut self) {
        self.group.get_or_insert_with(|| (Instant::now(), 0));
    }

    pub fn end_command(&mut self) {
        let (count, time) = self.sample;
        let is_cheap = SAMPLE_MIN.0 <= count && time < GROUPED.0 * count;
        if let Some((_, ended)) = &mut self.group {
            *ended += 1;
            if !is_cheap || GROUPED.1 <= *ended {
                self.end_group();
            }
        }
    }

    fn end_group(&mut self) {
        if let Some((begun, commands @ 1..)) = self.group.take() {
            self.count(commands, begun.elapsed());
        }
    }

    fn count(&mut self, commands: u32, elapsed: Duration) {
        let (count, time) = (self.sample.0 + commands, self.sample.1 + elapsed);
        let is_full = SAMPLE_MAX.0 < count || SAMPLE_MAX.1 < time && 1 < count;
        self.sample = if is_full {
            (count / 2, time / count * (count / 2))
        } else {
            (count, time)
        };
        self.batch += elapsed;
    }

    /// Counts a commit that is slow enough to have done the work of its commands. A shorter one is
    /// mostly a fixed cost, which larger batches absorb.
    pub fn count_commit(&mut self, elapsed: Duration) {
        if 0 < self.sample.0 {
            self.sample.1 += elapsed.saturating_sub(BATCH_TIME);
            self.end_batch();
        }
    }

    pub fn is_batch_full(&self) -> bool {
        BATCH_TIME <= self.batch
    }

    /// Publishes the estimate.
    pub fn end_batch(&mut self) {
        self.end_group();
        let (count, time) = self.sample;
        if SAMPLE_MIN.0 <= count || SAMPLE_MIN.1 <= time {
            let cost = u64::try_from((time / count).as_nanos()).unwrap_or(u64::MAX);
            self.pace
                .nanoseconds_per_command
                .store(cost.max(1), Relaxed);
            if !self.pace.probes.is_closed() {
                self.pace.probes.close();
            }
        }
        self.batch = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_ignores_a_hiccup_and_follows_a_change() {
        let pace = Arc::<Pace>::default();
        let mut meter = Meter::new(Arc::clone(&pace));
        let mut run = |count, microseconds| {
            (0..count).for_each(|_| meter.count(1, Duration::from_micros(microseconds)));
            meter.end_batch();
            (0..=4096).find(|backlog| pace.is_overloaded(*backlog))
        };
        assert_eq!(run(1, 100_000), None);
        assert_eq!(run(1_000_000, 1), None);
        assert_eq!(run(1, 200_000), None);
        assert!(matches!(run(200, 50_000), Some(40..50)));
        assert_eq!(run(5000, 1), None);
        assert_eq!(run(20, 5_000_000), Some(1));
    }

    #[test]
    fn work_in_a_commit_counts_but_its_sync_does_not() {
        for (commands, milliseconds, is_overloaded) in [(1, 15, false), (200, 1000, true)] {
            let pace = Arc::<Pace>::default();
            let mut meter = Meter::new(Arc::clone(&pace));
            for _ in 0..100 {
                (0..commands).for_each(|_| meter.count(1, Duration::from_micros(1)));
                meter.count_commit(Duration::from_millis(milliseconds));
            }
            assert_eq!(pace.is_overloaded(1000), is_overloaded);
        }
    }
}
