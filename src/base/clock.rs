//! The *guarded clock*: the time by which tokens and leases expire, engines work and backups are
//! taken. Stored times are absolute, so the nodes' clocks must agree to within the required precision.
//!
//! A step of the system clock takes effect, and is assumed correct, only after a minute;
//! until then time follows the monotonic clock. A brief jump ahead thus expires nothing. Before a
//! step back takes effect, the server has removed the tokens that expired by the old time.
//!
//! Nothing has guarded the time that a process starts with. Until a majority of the voters confirms
//! it, for at most a minute, a step back takes effect at once: it may be NTP's correction after a boot.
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
    system: SystemTime,
    at: Instant,
    // Since when the system clock has disagreed by this much.
    differs_since: Option<Instant>,
    first_at: Instant,
    is_confirmed: bool,
    last_step: Option<Instant>,
}

/// Begins to guard the time, unless that has happened. Before, [`now`] is the system's time.
pub fn begin() {
    last().get_or_insert_with(|| Reading::first(SystemTime::now(), Instant::now()));
}

/// The guarded time. Call it at least every few seconds, or two brief steps can pass for one that
/// lasted.
pub fn now() -> SystemTime {
    let mut last = last();
    let system = SystemTime::now();
    last.as_mut()
        .map_or(system, |it| it.advance(system, Instant::now()))
}

/// When a step of the system clock last took effect.
pub fn last_step() -> Option<Instant> {
    last().and_then(|reading| reading.last_step)
}

/// Takes the `time` of a majority of the voters, if it is further than `tolerance` from the one that
/// this process started with. It has no effect once that has lasted as long as a step must.
pub fn confirm_start(time: SystemTime, tolerance: Duration) {
    if let Some(reading) = &mut *last() {
        let at = Instant::now();
        reading.advance(SystemTime::now(), at);
        reading.confirm_start(time, tolerance);
    }
}

fn last() -> MutexGuard<'static, Option<Reading>> {
    LAST.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Reading {
    fn first(system: SystemTime, at: Instant) -> Self {
        Self {
            time: system,
            system,
            at,
            differs_since: None,
            first_at: at,
            is_confirmed: false,
            last_step: None,
        }
    }

    fn advance(&mut self, system: SystemTime, at: Instant) -> SystemTime {
        let passed = at.saturating_duration_since(self.at);
        let expected = self.time.checked_add(passed).unwrap_or(system);
        let is_steady =
            (self.system.checked_add(passed)).is_some_and(|it| distance(it, system) < STEP);
        let since = self.differs_since.filter(|_| is_steady).unwrap_or(at);
        (self.time, self.system, self.at, self.differs_since) = (system, system, at, None);
        if distance(expected, system) < STEP {
            return system;
        }
        let corrects_start = self.is_young() && !self.is_confirmed && system < expected;
        match corrects_start || BELIEVED_AFTER <= at.saturating_duration_since(since) {
            true => self.last_step = Some(at),
            false => (self.time, self.differs_since) = (expected, Some(since)),
        }
        self.time
    }

    fn is_young(&self) -> bool {
        self.at.saturating_duration_since(self.first_at) < BELIEVED_AFTER
    }

    fn confirm_start(&mut self, time: SystemTime, tolerance: Duration) {
        self.is_confirmed = true;
        if self.is_young() && tolerance < distance(self.time, time) {
            (self.time, self.last_step) = (time, Some(self.at));
        }
    }
}

fn distance(a: SystemTime, b: SystemTime) -> Duration {
    a.duration_since(b).unwrap_or_else(|it| it.duration())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// Each row has the seconds since the start, what the system says, and what is believed.
    fn follow(reading: &mut Reading, rows: &[(u64, u64, u64)]) {
        let epoch = SystemTime::UNIX_EPOCH;
        for &(passed, system, believed) in rows {
            let time = reading.advance(epoch + seconds(system), reading.first_at + seconds(passed));
            assert_eq!(time, epoch + seconds(believed), "after {passed} s");
        }
    }

    fn started_at(time: u64) -> Reading {
        Reading::first(SystemTime::UNIX_EPOCH + seconds(time), Instant::now())
    }

    #[test]
    fn step_counts_when_it_lasts() {
        let mut reading = started_at(10_000);
        let rows = [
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
            // A brief one does not inherit the minute of the one before it.
            (140, 5_075, 5_070),
            (198, 99_000, 5_128),
            (204, 99_006, 5_134),
        ];
        follow(&mut reading, &rows);
        assert_eq!(reading.last_step, Some(reading.first_at + seconds(131)));
    }

    #[test]
    fn only_the_first_minute_can_be_corrected() {
        let (time, tolerance) = (SystemTime::UNIX_EPOCH + seconds(1_000), seconds(30));
        for (passed, believed) in [(59, 1_001), (60, 90_061)] {
            let mut reading = started_at(90_000);
            follow(&mut reading, &[(passed, 90_000 + passed, 90_000 + passed)]);
            reading.confirm_start(time, tolerance);
            follow(&mut reading, &[(passed + 1, 90_001 + passed, believed)]);
        }
        follow(&mut started_at(90_000), &[(5, 1_000, 1_000)]);
        let mut confirmed = started_at(1_010);
        confirmed.confirm_start(time, tolerance);
        follow(&mut confirmed, &[(5, 100, 1_015)]);
    }
}
