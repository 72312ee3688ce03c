//! From a failing history to one a person can read.
//!
//! Two cuts are sound, because neither can turn a legal history into an
//! illegal one: ending the history earlier (what had not returned by then
//! becomes open), and dropping an operation that changes no state. Dropping a
//! write would be unsound: a read of its value would fail for no reason.

use super::Operation;
use super::wgl::{self, Limits, Outcome};

/// Each trial of the shrinker, at most.
const TRIAL_STEPS: u64 = 2_000_000;
const TRIAL_CACHE_BYTES: usize = 256 << 20;

/// The shortest failing prefix, without the observations that do not matter.
/// Once `is_late` returns true, the result is the smallest so far.
pub fn smallest_failing<O: Operation>(
    initial: &O::State,
    operations: Vec<O>,
    is_late: &dyn Fn() -> bool,
) -> Vec<O> {
    let limits = Limits {
        is_late,
        steps: TRIAL_STEPS,
        cache_bytes: TRIAL_CACHE_BYTES,
    };
    let fails = |operations: &[O]| {
        let outcome = wgl::search(initial, operations, limits).outcome;
        matches!(outcome, Outcome::Illegal)
    };
    drop_observations(shortest_failing_prefix(operations, fails), fails, is_late)
}

/// What was known right after position `end`.
fn prefix<O: Operation>(operations: &[O], end: u64) -> Vec<O> {
    operations
        .iter()
        .filter(|operation| operation.call() <= end)
        .map(|operation| match operation.returned() {
            Some(returned) if end < returned => operation.opened(),
            _ => operation.clone(),
        })
        .filter(|operation| operation.returned().is_some() || !operation.is_observation())
        .collect()
}

fn shortest_failing_prefix<O: Operation>(
    operations: Vec<O>,
    fails: impl Fn(&[O]) -> bool,
) -> Vec<O> {
    let mut returns: Vec<u64> = operations.iter().filter_map(O::returned).collect();
    returns.sort_unstable();
    // Failing is monotone in the end: bisect for the first failing one.
    let first_failing = returns.partition_point(|&end| !fails(&prefix(&operations, end)));
    match returns.get(first_failing) {
        Some(&end) => prefix(&operations, end),
        None => operations,
    }
}

fn drop_observations<O: Operation>(
    mut operations: Vec<O>,
    fails: impl Fn(&[O]) -> bool,
    is_late: &dyn Fn() -> bool,
) -> Vec<O> {
    let mut at = 0;
    while at < operations.len() && !is_late() {
        if operations[at].is_observation() {
            let dropped = operations.remove(at);
            if fails(&operations) {
                continue;
            }
            operations.insert(at, dropped);
        }
        at += 1;
    }
    operations
}
