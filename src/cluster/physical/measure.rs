//! What is counted and timed of a node, for whoever watches it.
//!
//! A [`Series`] takes numbers as they come; a [`Metric`] is what is told of one.
//!
//! What it must never do: hold up what is measured; hold anything of a request.

pub use holdfast_node::monitor::series::{INTERVAL_SECONDS, QUANTILES, Reading, Series, Spread};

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
