//! The clock of the node's threads.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::types::Millis;

/// Milliseconds since the clock started. Unlike the usual monotonic clock, it counts time in
/// suspend, so that a leader that wakes up does not assume that it still leads.
#[derive(Clone, Copy)]
pub struct Clock(Duration);

impl Clock {
    pub fn start() -> Self {
        Self(since_boot())
    }

    pub fn now(self) -> Millis {
        let elapsed = since_boot().saturating_sub(self.0);
        Millis(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }
}

fn since_boot() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanoseconds = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(seconds, nanoseconds)
}
