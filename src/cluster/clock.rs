//! The *guarded clock*: the time by which tokens and leases expire, engines work and backups are
//! taken. Stored times are absolute, so the nodes' clocks must agree to within the required precision.
//!
//! A step of the system clock takes effect, and is assumed correct, only after [`BELIEVED_AFTER`];
//! until then time follows the monotonic clock. A brief jump ahead thus expires nothing. Before a
//! step back takes effect, the server has removed the tokens that expired by the old time.
//!
//! Like the system clock, it is one per process.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// How long a step must last before it takes effect.
const BELIEVED_AFTER: Duration = Duration::from_secs(60);
/// Smaller differences are ordinary clock adjustments.
const STEP: Duration = Duration::from_secs(2);

static LAST: Mutex<Option<Reading>> = Mutex::new(None);

#[derive(Clone, Copy)]
struct Reading {
    time: SystemTime,
    at: Instant,
    // Since when the system clock has disagreed.
    differs_since: Option<Instant>,
    first_at: Instant,
    last_step: Option<Instant>,
}

/// The guarded time. Call it at least every few seconds, or two brief steps can pass for one that
/// lasted.
pub fn now() -> SystemTime {
    let mut last = last();
    let reading = Reading::next(*last, SystemTime::now(), Instant::now());
    last.insert(reading).time
}

/// When a step of the system clock last took effect.
pub fn last_step() -> Option<Instant> {
    last().and_then(|reading| reading.last_step)
}

/// Replaces the time that this process started with, which nothing has guarded. It has no effect
/// once that time has lasted as long as a step must.
pub fn correct_start(time: SystemTime) {
    if let Some(reading) = &mut *last() {
        reading.correct_start(time, Instant::now());
    }
}

fn last() -> MutexGuard<'static, Option<Reading>> {
    LAST.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Reading {
    fn next(last: Option<Self>, system: SystemTime, at: Instant) -> Self {
        let believed = Self {
            time: system,
            at,
            differs_since: None,
            first_at: last.map_or(at, |last| last.first_at),
            last_step: last.and_then(|last| last.last_step),
        };
        let Some(last) = last else { return believed };
        let passed = at.saturating_duration_since(last.at);
        let Some(expected) = last.time.checked_add(passed) else {
            return believed;
        };
        let difference = system
            .duration_since(expected)
            .unwrap_or_else(|earlier| earlier.duration());
        if difference < STEP {
            return believed;
        }
        let since = last.differs_since.unwrap_or(at);
        if BELIEVED_AFTER <= at.saturating_duration_since(since) {
            return Self {
                last_step: Some(at),
                ..believed
            };
        }
        Self {
            time: expected,
            differs_since: Some(since),
            ..believed
        }
    }

    fn correct_start(&mut self, time: SystemTime, at: Instant) {
        if at.saturating_duration_since(self.first_at) < BELIEVED_AFTER {
            (self.time, self.at) = (time, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn step_counts_when_it_lasts() {
        let (epoch, start) = (SystemTime::UNIX_EPOCH, Instant::now());
        let mut last = None;
        // Seconds since the start, what the system says, what is believed.
        for (passed, system, believed) in [
            (0, 10_000, 10_000),
            (10, 10_010, 10_010),
            // Disciplined by a second.
            (20, 10_021, 10_021),
            // A step ahead that is taken back.
            (30, 99_999, 10_031),
            (50, 99_999, 10_051),
            (60, 10_061, 10_061),
            // One back that stays.
            (70, 5_000, 10_071),
            (129, 5_059, 10_130),
            (131, 5_061, 5_061),
            (140, 5_070, 5_070),
        ] {
            let reading = Reading::next(last, epoch + seconds(system), start + seconds(passed));
            assert_eq!(reading.time, epoch + seconds(believed), "after {passed} s");
            last = Some(reading);
        }
        assert_eq!(last.unwrap().last_step, Some(start + seconds(131)));
    }

    #[test]
    fn only_the_first_minute_can_be_corrected() {
        let (epoch, start) = (SystemTime::UNIX_EPOCH, Instant::now());
        for (passed, believed) in [(59, 1_001), (60, 90_061)] {
            let mut reading = Reading::next(None, epoch + seconds(90_000), start);
            reading.correct_start(epoch + seconds(1_000), start + seconds(passed));
            let (system, at) = (seconds(90_001 + passed), start + seconds(passed + 1));
            let reading = Reading::next(Some(reading), epoch + system, at);
            assert_eq!(reading.time, epoch + seconds(believed));
        }
    }
}
