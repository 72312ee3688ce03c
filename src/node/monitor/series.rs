//! Counts samples and estimates their quantiles, without delaying what is measured.

use std::sync::Mutex;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::lock::Lock;

/// A stream of samples. Recording one takes less than a microsecond.
#[derive(Debug, Default)]
pub struct Series(Mutex<Samples>);

#[derive(Clone, Debug, Default)]
struct Samples {
    count: u64,
    sum: f64,
    /// The number of the current interval, counted from 1970.
    interval: u64,
    current: Interval,
    last: Interval,
}

#[derive(Clone, Debug, Default)]
struct Interval {
    spread: Spread,
    /// The histogram; empty before the first sample.
    buckets: Vec<u32>,
}

/// A summary of a [`Series`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reading {
    /// The number of samples since the process started.
    pub count: u64,
    /// Their sum.
    pub sum: f64,
    /// The [`QUANTILES`] of the last 10 to 20 seconds, within 10 %; `None` without samples.
    pub quantiles: Option<[f64; 3]>,
    /// The last complete interval.
    pub last: Spread,
}

/// The statistics of one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Spread {
    /// The number of samples.
    pub count: u64,
    /// Their sum.
    pub sum: f64,
    /// The sum of their squares.
    pub squares: f64,
    /// The least; 0 if there is none.
    pub min: f64,
    /// The greatest; 0 if there is none.
    pub max: f64,
}

/// The quantiles in a [`Reading`].
pub const QUANTILES: [f64; 3] = [0.5, 0.9, 0.99];
/// The length of an interval, as in OpenBao's telemetry.
pub const INTERVAL_SECONDS: u64 = 10;

impl Series {
    /// Records a sample.
    pub fn note(&self, value: f64) {
        self.note_at(value, current_interval());
    }

    /// Records the elapsed milliseconds.
    pub fn note_since(&self, begun: Instant) {
        self.note(begun.elapsed().as_secs_f64() * 1000.0);
    }

    /// The number of samples so far.
    pub fn count(&self) -> u64 {
        self.0.locked().count
    }

    /// Summarizes the samples.
    pub fn read(&self) -> Reading {
        self.read_at(current_interval())
    }

    fn note_at(&self, value: f64, interval: u64) {
        let mut samples = self.0.locked();
        samples.advance_to(interval);
        samples.count += 1;
        samples.sum += value;
        samples.current.note(value);
    }

    fn read_at(&self, interval: u64) -> Reading {
        let mut samples = self.0.locked();
        samples.advance_to(interval);
        Reading {
            count: samples.count,
            sum: samples.sum,
            quantiles: samples.quantiles(),
            last: samples.last.spread,
        }
    }
}

impl Samples {
    fn advance_to(&mut self, interval: u64) {
        if interval == self.interval {
            return;
        }
        let ended = std::mem::take(&mut self.current);
        self.last = match interval == self.interval + 1 {
            true => ended,
            // The previous interval had no samples, or the clock was stepped.
            false => Interval::default(),
        };
        self.interval = interval;
    }

    fn quantiles(&self) -> Option<[f64; 3]> {
        let both = [&self.last, &self.current];
        let known = || both.into_iter().filter(|one| 0 < one.spread.count);
        let count: u64 = known().map(|one| one.spread.count).sum();
        let min = known().map(|one| one.spread.min).reduce(f64::min)?;
        let max = known().map(|one| one.spread.max).reduce(f64::max)?;
        Some(QUANTILES.map(|quantile| {
            let wanted = (quantile * count as f64).ceil() as u64;
            let mut passed = 0;
            let bucket = (0..BUCKETS).find(|&bucket| {
                let here = known().map(|one| u64::from(one.buckets[bucket]));
                passed += here.sum::<u64>();
                wanted <= passed
            });
            bucket.map_or(max, middle_of).clamp(min, max)
        }))
    }
}

impl Interval {
    fn note(&mut self, value: f64) {
        self.spread.note(value);
        self.buckets.resize(BUCKETS, 0);
        self.buckets[bucket_of(value)] += 1;
    }
}

impl Spread {
    fn note(&mut self, value: f64) {
        let is_first = self.count == 0;
        self.count += 1;
        self.sum += value;
        self.squares += value * value;
        self.min = if is_first { value } else { self.min.min(value) };
        self.max = if is_first { value } else { self.max.max(value) };
    }

    /// The mean, or 0 without samples.
    #[must_use]
    pub fn mean(&self) -> f64 {
        self.sum / self.count.max(1) as f64
    }

    /// The sample standard deviation, or 0 for fewer than two samples.
    #[must_use]
    pub fn deviation(&self) -> f64 {
        let count = self.count as f64;
        let pairs = count * (count - 1.0);
        match 1 < self.count {
            true => ((count * self.squares - self.sum * self.sum).max(0.0) / pairs).sqrt(),
            false => 0.0,
        }
    }
}

/// Each bucket is a fifth wider than the previous one, so these span 0.001 to over a million.
const BUCKETS: usize = 128;
const BUCKETS_PER_DOUBLING: f64 = 4.0;

fn bucket_of(value: f64) -> usize {
    let thousandths = (value * 1000.0).max(0.0);
    let bucket = (1.0 + thousandths).log2() * BUCKETS_PER_DOUBLING;
    (bucket as usize).min(BUCKETS - 1)
}

fn middle_of(bucket: usize) -> f64 {
    (((bucket as f64 + 0.5) / BUCKETS_PER_DOUBLING).exp2() - 1.0) / 1000.0
}

fn current_interval() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs() / INTERVAL_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_interval_is_reported_until_the_next_ends() {
        let series = Series::default();
        for value in [1.0, 2.0, 6.0] {
            series.note_at(value, 7);
        }
        assert_eq!(series.read_at(7).last, Spread::default());
        series.note_at(100.0, 8);
        let read = series.read_at(8);
        assert_eq!((read.count, read.sum), (4, 109.0));
        let last = read.last;
        assert_eq!((last.count, last.min, last.max), (3, 1.0, 6.0));
        assert_eq!(last.mean(), 3.0);
        assert!((last.deviation() - 7f64.sqrt()).abs() < 1e-9);
        // An idle interval, and a clock that was set back.
        for interval in [10, 3] {
            let read = series.read_at(interval);
            assert_eq!((read.count, read.quantiles), (4, None));
            assert_eq!(read.last, Spread::default());
        }
    }

    #[test]
    fn quantiles_are_within_ten_percent() {
        for scale in [0.01, 1.0, 500.0] {
            let series = Series::default();
            for number in 1..=1000 {
                series.note_at(f64::from(number) * scale, 1 + u64::from(500 < number));
            }
            let estimate = series.read_at(2).quantiles.unwrap();
            for (estimate, quantile) in estimate.into_iter().zip(QUANTILES) {
                let ratio = estimate / (quantile * 1000.0 * scale);
                assert!(
                    (0.9..1.1).contains(&ratio),
                    "{quantile} of {scale}: {estimate}"
                );
            }
        }
        let alone = Series::default();
        alone.note_at(1e12, 1);
        assert_eq!(alone.read_at(1).quantiles, Some([1e12; 3]));
    }
}
