//! The clock for token expiry. Expiry times are absolute, and each node compares them with its own
//! clock, so the nodes' clocks must agree to within the required precision.
//!
//! A step of the system clock takes effect, and is assumed correct, only after [`BELIEVED_AFTER`];
//! until then time follows the monotonic clock. A brief jump ahead thus expires no token. Before a
//! step back takes effect, `expiry` has removed the tokens that expired by the old time.

use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use crate::vault::lock;

/// How long a step must last before it takes effect.
const BELIEVED_AFTER: Duration = Duration::from_secs(60);
/// Smaller differences are ordinary clock adjustments.
const STEP: Duration = Duration::from_secs(2);

/// A clock that ignores brief steps of the system clock.
#[derive(Default)]
pub(crate) struct Clock(Mutex<Option<Reading>>);

#[derive(Clone, Copy)]
struct Reading {
    time: SystemTime,
    at: Instant,
    // Since when the system clock has disagreed.
    differs_since: Option<Instant>,
}

impl Clock {
    pub(crate) fn now(&self) -> SystemTime {
        let mut last = lock(&self.0);
        let reading = Reading::next(*last, SystemTime::now(), Instant::now());
        *last = Some(reading);
        reading.time
    }
}

impl Reading {
    fn next(last: Option<Self>, system: SystemTime, at: Instant) -> Self {
        let believed = Self {
            time: system,
            at,
            differs_since: None,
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
            tracing::warn!(
                seconds = difference.as_secs(),
                "the system clock changed; token expiry now follows the new time"
            );
            return believed;
        }
        Self {
            time: expected,
            at,
            differs_since: Some(since),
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
    }
}
