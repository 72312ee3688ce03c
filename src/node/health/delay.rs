//! Measures how long one log index takes to reach another, by following a few entries.

use std::collections::VecDeque;

use crate::types::LogIndex;

/// The least time between two samples. All times here are in milliseconds.
const SAMPLE_INTERVAL: u64 = 250;
const SAMPLES: usize = 5;
/// An older sample says nothing about the present.
const SAMPLE_AGE_MAX: u64 = 10_000;
/// For this long the last sample counts in [`Delay::worst`].
const RECENT: u64 = 2000;

#[derive(Default)]
pub struct Delay {
    /// The entry that is being followed, and since when.
    awaited: Option<(LogIndex, u64)>,
    next_sample: u64,
    /// When each sample ended, and its duration.
    samples: VecDeque<(u64, u64)>,
}

impl Delay {
    /// Notes that work has reached `done`, and should reach `target`.
    pub fn track(&mut self, now: u64, target: LogIndex, done: LogIndex) {
        // A truncation lowers the target.
        if let Some((_, since)) = self.awaited.take_if(|it| it.0.min(target) <= done) {
            if self.samples.len() == SAMPLES {
                self.samples.pop_front();
            }
            self.samples.push_back((now, now - since));
        }
        if self.awaited.is_none() && done < target && self.next_sample <= now {
            (self.awaited, self.next_sample) = (Some((target, now)), now + SAMPLE_INTERVAL);
        }
    }

    /// How long the present entry has waited.
    pub fn current(&self, now: u64) -> u64 {
        self.awaited.map_or(0, |(_, since)| now - since)
    }

    /// The median of the last samples, so that one or two slow ones change nothing.
    pub fn typical(&self, now: u64) -> u64 {
        let mut durations = [0; SAMPLES];
        let recent = self.samples.iter().filter(|it| now < it.0 + SAMPLE_AGE_MAX);
        (durations.iter_mut().zip(recent)).for_each(|(slot, it)| *slot = it.1);
        durations.sort_unstable();
        durations[SAMPLES / 2]
    }

    /// What other nodes compare themselves with. It errs on the slow side, which keeps a leader.
    pub fn worst(&self, now: u64) -> u64 {
        let last = self.samples.back().filter(|it| now < it.0 + RECENT);
        (self.current(now).max(self.typical(now))).max(last.map_or(0, |it| it.1))
    }
}
