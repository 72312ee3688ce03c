//! A user's sequential model, and the check of client histories against it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::{self, Debug, Write};
use std::hash::Hash;
use std::ops::RangeInclusive;

use super::linearizability::{Limits, Operation, Outcome, search, smallest_failing};

const STEPS_DEFAULT: u64 = 10_000_000;
/// The search counts the fixed part of each state that it remembers, and not what that allocates.
const CACHE_BYTES: usize = 1 << 30;
/// How often the shrinker may ask whether to go on. That replaces a clock.
const SHRINKING_ROUNDS: u32 = 5000;
/// An error lists the last so many operations of the failing history.
const LISTED_MAX: usize = 20;

/// What clients expect of a service: the simplest program that handles one request at a time.
///
/// A value is one state. The checker clones, hashes and remembers many of them, so keep it small.
pub trait Model: Clone + Eq + Hash {
    /// A request, which may be a read.
    type Input: Debug;
    /// The response to a request.
    type Output: PartialEq + Debug;

    /// Handles one request. It must be deterministic.
    fn step(&mut self, input: &Self::Input) -> Self::Output;

    /// Whether the request never changes the state. The checker then leaves it out of an error
    /// unless it matters, and ignores it if it got no response.
    fn is_read(_input: &Self::Input) -> bool {
        false
    }

    /// The independent part of the state that a request uses, such as a hash of its key. Each part
    /// is checked by itself, which is much faster. Implement this only if no request uses two parts.
    fn part(_input: &Self::Input) -> u64 {
        0
    }
}

/// The requests that clients made, to check for linearizability against a [`Model`].
///
/// Record it from real processes. All times must come from one clock that never goes back, in any
/// unit: take one before sending a request and one after its response. Requests overlap if they
/// have a time in common. Leave out a request that was refused without effect.
///
/// ```
/// use holdfast_sim::{ClientHistory, HistoryError, Model};
///
/// /// A request adds a number, and gets the sum.
/// #[derive(Clone, PartialEq, Eq, Hash)]
/// struct Sum(u64);
///
/// impl Model for Sum {
///     type Input = u64;
///     type Output = u64;
///
///     fn step(&mut self, amount: &u64) -> u64 {
///         self.0 += amount;
///         self.0
///     }
/// }
///
/// let mut history = ClientHistory::new(Sum(0));
/// history.add(10..=20, 1, 1);
/// history.add_unknown(15, 5); // It timed out.
/// history.add(30..=40, 1, 7);
/// history.check().unwrap();
///
/// // A retry has added the 5 again.
/// history.add(50..=60, 1, 13);
/// assert!(matches!(history.check(), Err(HistoryError::NotLinearizable(_))));
/// ```
pub struct ClientHistory<S: Model> {
    initial: S,
    requests: Vec<(u64, Option<u64>, Request<S>)>,
    steps_max: u64,
}

impl<S: Model> ClientHistory<S> {
    /// An empty history of a service that begins in this state.
    pub fn new(initial: S) -> Self {
        Self {
            initial,
            requests: Vec::new(),
            steps_max: STEPS_DEFAULT,
        }
    }

    /// Sets after how many steps the search in one part gives up. The default is ten million.
    #[must_use]
    pub fn steps_max(mut self, steps: u64) -> Self {
        self.steps_max = steps;
        self
    }

    /// Adds a request with the times of its call and its response. The order of adding is free.
    pub fn add(&mut self, times: RangeInclusive<u64>, input: S::Input, output: S::Output) {
        let ((call, returned), request) = (times.into_inner(), Request::new(input, Some(output)));
        self.requests.push((call, Some(returned), request));
    }

    /// Adds a request with an unknown outcome. It may take effect at any time after `call`, or never.
    /// Each such request can double the work of the search.
    pub fn add_unknown(&mut self, call: u64, input: S::Input) {
        self.requests.push((call, None, Request::new(input, None)));
    }

    /// Succeeds if the requests have an order in which the model gives each its response, and in
    /// which none comes before one that had ended when it began.
    pub fn check(&self) -> Result<(), HistoryError> {
        let timed = self.requests.iter();
        let timed = timed.map(|(call, returned, request)| request.at(*call, *returned));
        check(&self.initial, timed, self.steps_max)
    }
}

/// Why a history did not pass.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// No order explains the responses. It holds the end of the shortest history that fails.
    #[error("the history is not linearizable: no order explains the last response\n{0}")]
    NotLinearizable(String),
    /// The search has reached a limit, and has found no violation in any other part.
    #[error(
        "the history is undecided: {0}; use fewer concurrent or unknown requests, implement \
         `Model::part`, or raise `steps_max`"
    )]
    Undecided(String),
    /// The response to this request has an earlier time than its call.
    #[error("a request ends before it begins: {0}")]
    InvalidTimes(String),
}

/// The same as `Display`, so that `unwrap` in a test prints readable lines.
impl Debug for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A request, and its response if that is known.
pub(super) struct Request<S: Model> {
    input: S::Input,
    output: Option<S::Output>,
    pub is_read: bool,
}

impl<S: Model> Request<S> {
    pub fn new(input: S::Input, output: Option<S::Output>) -> Self {
        Self {
            is_read: S::is_read(&input),
            input,
            output,
        }
    }

    pub fn at(&self, call: u64, returned: Option<u64>) -> Timed<'_, S> {
        Timed {
            call,
            returned,
            request: self,
        }
    }
}

#[derive(Clone)]
pub(super) struct Timed<'a, S: Model> {
    call: u64,
    returned: Option<u64>,
    request: &'a Request<S>,
}

impl<S: Model> Operation for Timed<'_, S> {
    type State = S;

    fn call(&self) -> u64 {
        self.call
    }

    fn returned(&self) -> Option<u64> {
        self.returned
    }

    fn opened(&self) -> Self {
        self.request.at(self.call, None)
    }

    fn step(&self, state: &S) -> Option<S> {
        let mut next = state.clone();
        let (output, known) = (next.step(&self.request.input), &self.request.output);
        (known.as_ref().is_none_or(|it| *it == output)).then_some(next)
    }

    fn is_observation(&self) -> bool {
        self.request.is_read
    }
}

impl<S: Model> fmt::Display for Timed<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.returned.map_or(String::new(), |it| format!("={it}"));
        write!(f, "{}..{end}: {:?} -> ", self.call, self.request.input)?;
        match &self.request.output {
            Some(output) => write!(f, "{output:?}"),
            None => f.write_str("unknown"),
        }
    }
}

/// Checks each part by itself, so that an undecided one hides no violation in another.
pub(super) fn check<'a, S: Model + 'a>(
    initial: &S,
    operations: impl Iterator<Item = Timed<'a, S>>,
    steps: u64,
) -> Result<(), HistoryError> {
    let mut parts = BTreeMap::<u64, Vec<_>>::new();
    for it in operations.filter(|it| it.returned.is_some() || !it.is_observation()) {
        if it.returned.is_some_and(|returned| returned < it.call) {
            return Err(HistoryError::InvalidTimes(it.to_string()));
        }
        parts
            .entry(S::part(&it.request.input))
            .or_default()
            .push(it);
    }
    let limits = Limits {
        is_late: &|| false,
        steps,
        cache_bytes: CACHE_BYTES,
    };
    let mut verdict = Ok(());
    for (part, operations) in parts {
        match search(initial, &operations, limits).outcome {
            Outcome::Linearizable => {}
            Outcome::Illegal => {
                return Err(HistoryError::NotLinearizable(witness(initial, operations)));
            }
            Outcome::Exhausted { ran_out, placed } => {
                let count = operations.len();
                verdict = Err(HistoryError::Undecided(format!(
                    "the search in part {part} ran out of {ran_out} after it had ordered {placed} \
                     of {count} requests"
                )));
            }
        }
    }
    verdict
}

/// A line for each operation in the order of their responses, after those that have none.
fn witness<S: Model>(initial: &S, operations: Vec<Timed<'_, S>>) -> String {
    let rounds = Cell::new(0);
    let is_late = || SHRINKING_ROUNDS <= rounds.replace(rounds.get() + 1);
    let mut operations = smallest_failing(initial, operations, &is_late);
    operations.sort_by_key(|it| (it.returned, it.call));
    let (open, done) = operations.split_at(operations.partition_point(|it| it.returned.is_none()));
    let mut text = String::new();
    for (group, kind) in [(open, "pending"), (done, "completed")] {
        let omitted = group.len().saturating_sub(LISTED_MAX);
        if 0 < omitted {
            let _ = writeln!(text, "    ({omitted} earlier {kind} requests)");
        }
        for operation in &group[omitted..] {
            let _ = writeln!(text, "    {operation}");
        }
    }
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests;
