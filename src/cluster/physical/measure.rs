//! What is counted and timed of a node, for whoever watches it.
//!
//! A [`Series`] takes numbers as they come; a [`Metric`] is what is told of one.
//!
//! What it must never do: hold up what is measured; hold anything of a request.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// A number, or what is known of many, under its name.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// With dots, as `vault.raft.commitTime`.
    pub name: &'static str,
    /// What it is, with its unit.
    pub about: &'static str,
    /// What tells it from others of the same name.
    pub labels: Vec<(&'static str, String)>,
    /// How it stands.
    pub value: Measured,
}

/// How a [`Metric`] stands.
#[derive(Clone, Debug, PartialEq)]
pub enum Measured {
    /// Now.
    Gauge(f64),
    /// The sum since the process began.
    Counter(Reading),
    /// How the numbers spread.
    Summary(Reading),
}

impl Metric {
    /// One without labels.
    #[must_use]
    pub fn new(name: &'static str, about: &'static str, value: Measured) -> Self {
        Self {
            name,
            about,
            labels: Vec::new(),
            value,
        }
    }

    /// One without labels that says how it is now.
    #[must_use]
    pub fn gauge(name: &'static str, about: &'static str, value: f64) -> Self {
        Self::new(name, about, Measured::Gauge(value))
    }

    /// The same with another label.
    #[must_use]
    pub fn of(mut self, label: &'static str, value: &str) -> Self {
        self.labels.push((label, value.to_owned()));
        self
    }
}

/// Numbers as they come. Noting one takes less than a microsecond.
#[derive(Debug, Default)]
pub struct Series(Mutex<Noted>);

#[derive(Clone, Debug, Default)]
struct Noted {
    count: u64,
    sum: f64,
    /// Of the present interval, since 1970.
    interval: u64,
    present: Interval,
    last: Interval,
}

#[derive(Clone, Debug, Default)]
struct Interval {
    spread: Spread,
    /// How many numbers fell into each; empty before the first.
    buckets: Vec<u32>,
}

/// What a [`Series`] has come to.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reading {
    /// Numbers since the process began.
    pub count: u64,
    /// Their sum.
    pub sum: f64,
    /// Of the last ten to twenty seconds, for each of [`QUANTILES`], exact to a
    /// tenth; `None` if there was no number.
    pub quantiles: Option<[f64; 3]>,
    /// Of the last interval that is over.
    pub last: Spread,
}

/// What is known of the numbers of one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Spread {
    /// How many there are.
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

/// What [`Reading::quantiles`] tells.
pub const QUANTILES: [f64; 3] = [0.5, 0.9, 0.99];
/// Seconds in an interval, as in real servers.
pub const INTERVAL_SECONDS: u64 = 10;

impl Series {
    /// Takes a number.
    pub fn note(&self, value: f64) {
        self.note_at(value, present_interval());
    }

    /// Takes the milliseconds that have gone by.
    pub fn note_since(&self, begun: Instant) {
        self.note(begun.elapsed().as_secs_f64() * 1000.0);
    }

    /// How many numbers came.
    pub fn count(&self) -> u64 {
        self.lock().count
    }

    /// What it has come to.
    pub fn read(&self) -> Reading {
        self.read_at(present_interval())
    }

    fn note_at(&self, value: f64, interval: u64) {
        let mut noted = self.lock();
        noted.turn_to(interval);
        noted.count += 1;
        noted.sum += value;
        noted.present.note(value);
    }

    fn read_at(&self, interval: u64) -> Reading {
        let mut noted = self.lock();
        noted.turn_to(interval);
        Reading {
            count: noted.count,
            sum: noted.sum,
            quantiles: noted.quantiles(),
            last: noted.last.spread,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Noted> {
        // Numbers that a panic left half counted are still numbers.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Noted {
    fn turn_to(&mut self, interval: u64) {
        if interval == self.interval {
            return;
        }
        let ended = std::mem::take(&mut self.present);
        self.last = match interval == self.interval + 1 {
            true => ended,
            // There was nothing in between, or the clock was set.
            false => Interval::default(),
        };
        self.interval = interval;
    }

    fn quantiles(&self) -> Option<[f64; 3]> {
        let both = [&self.last, &self.present];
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

    /// 0 if there is none.
    #[must_use]
    pub fn mean(&self) -> f64 {
        self.sum / self.count.max(1) as f64
    }

    /// Standard deviation of a sample; 0 of fewer than two.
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

/// Each is a fifth wider than the one before it, from a thousandth on: 128 reach
/// beyond a million.
const BUCKETS: usize = 128;
const BUCKETS_A_DOUBLING: f64 = 4.0;

fn bucket_of(value: f64) -> usize {
    let thousandths = (value * 1000.0).max(0.0);
    let bucket = (1.0 + thousandths).log2() * BUCKETS_A_DOUBLING;
    (bucket as usize).min(BUCKETS - 1)
}

fn middle_of(bucket: usize) -> f64 {
    (((bucket as f64 + 0.5) / BUCKETS_A_DOUBLING).exp2() - 1.0) / 1000.0
}

fn present_interval() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs() / INTERVAL_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_interval_is_told_until_the_next_is_over() {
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
        // Silence, and a clock that was set back.
        for interval in [10, 3] {
            let read = series.read_at(interval);
            assert_eq!((read.count, read.quantiles), (4, None));
            assert_eq!(read.last, Spread::default());
        }
    }

    #[test]
    fn quantiles_are_exact_to_a_tenth() {
        for scale in [0.01, 1.0, 500.0] {
            let series = Series::default();
            for number in 1..=1000 {
                series.note_at(f64::from(number) * scale, 1 + u64::from(500 < number));
            }
            let told = series.read_at(2).quantiles.unwrap();
            for (told, quantile) in told.into_iter().zip(QUANTILES) {
                let ratio = told / (quantile * 1000.0 * scale);
                assert!((0.9..1.1).contains(&ratio), "{quantile} of {scale}: {told}");
            }
        }
        let alone = Series::default();
        alone.note_at(1e12, 1);
        assert_eq!(alone.read_at(1).quantiles, Some([1e12; 3]));
    }
}
