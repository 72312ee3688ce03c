//! Linearizability against a sequential model of an API.
//!
//! An operation's value holds the fields of its call and, if it is `ok`, a `result`. The
//! search follows the history in time and keeps every state that the object may be in. Its
//! cost is exponential only in the number of concurrent and indeterminate changes, which the
//! workloads bound.

use std::collections::BTreeSet;

use jepsen::store::{Finding, Op, Outcome, Verdict};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{finding, violation};

const CANDIDATES_MAX: usize = 100_000;

/// The state of one object. The default is its state before the first call.
pub trait Model: Clone + Ord + Default {
    type Call: DeserializeOwned;

    /// Whether the call changes no state.
    fn is_read(call: &Self::Call) -> bool;

    /// Executes a call and returns the result that the server must give.
    fn apply(&mut self, call: &Self::Call) -> Value;
}

/// A state, and the open operations that have taken effect in it.
type Candidate<M> = (M, BTreeSet<usize>);

/// Checks the operations on one object. Those that are not calls of the model are ignored.
pub fn check<M: Model>(ops: &[&Op]) -> Result<(), Finding> {
    let parse = |op: &&'_ Op| M::Call::deserialize(&op.value).ok();
    let calls = ops.iter().filter_map(|op| Some((*op, parse(op)?)));
    let calls: Vec<_> = calls
        .filter(|(op, call)| op.is_ok() || op.outcome == Outcome::Info && !M::is_read(call))
        .collect();
    let mut events = Vec::new();
    for (index, (op, _)) in calls.iter().enumerate() {
        events.push((op.start, false, index));
        events.extend(op.is_ok().then_some((op.end, true, index)));
    }
    events.sort_unstable();
    let mut open = BTreeSet::new();
    let mut candidates = BTreeSet::from([(M::default(), BTreeSet::new())]);
    for (_, is_return, index) in events {
        if !is_return {
            open.insert(index);
            continue;
        }
        let next = complete(&calls, &open, &candidates, index)?;
        if next.is_empty() {
            return unexplained(&calls, &candidates, index);
        }
        open.remove(&index);
        candidates = next;
    }
    Ok(())
}

/// Lets open operations take effect, in every order, until `returning` has.
fn complete<M: Model>(
    calls: &[(&Op, M::Call)],
    open: &BTreeSet<usize>,
    candidates: &BTreeSet<Candidate<M>>,
    returning: usize,
) -> Result<BTreeSet<Candidate<M>>, Finding> {
    let after = |state: &M, index: usize| {
        let ((op, call), mut state) = (&calls[index], state.clone());
        let result = state.apply(call);
        (!op.is_ok() || result == op.value["result"]).then_some(state)
    };
    let (reads, changes): (Vec<usize>, Vec<usize>) =
        open.iter().partition(|&&it| M::is_read(&calls[it].1));
    let (mut seen, mut completed) = (BTreeSet::new(), BTreeSet::new());
    let mut pending = Vec::from_iter(candidates.iter().cloned());
    while let Some((state, mut done)) = pending.pop() {
        // A read loses nothing by taking effect as early as it can.
        for &read in &reads {
            if !done.contains(&read) && after(&state, read).is_some() {
                done.insert(read);
            }
        }
        if done.remove(&returning) {
            completed.insert((state, done));
        } else if seen.insert((state.clone(), done.clone())) {
            for &change in changes.iter().filter(|it| !done.contains(it)) {
                let done = done.iter().copied().chain([change]).collect();
                pending.extend(after(&state, change).map(|state| (state, done)));
            }
        }
        if CANDIDATES_MAX < seen.len() {
            let reason = format!("{} has too many possible states", calls[0].0.key);
            return Err(finding(Verdict::Unknown, reason));
        }
    }
    Ok(completed)
}

/// The witness is the operation, the changes before it, and the last read that preceded it.
fn unexplained<M: Model>(
    calls: &[(&Op, M::Call)],
    candidates: &BTreeSet<Candidate<M>>,
    index: usize,
) -> Result<(), Finding> {
    let (op, call) = &calls[index];
    let expected = candidates.iter().map(|it| it.0.clone().apply(call));
    let expected = BTreeSet::from_iter(expected.map(|result| result.to_string()));
    let summary = format!(
        "no order of the operations on {} explains that {} returned {} instead of {}",
        op.key,
        op.f,
        op.value["result"],
        Vec::from_iter(expected).join(" or ")
    );
    let others = calls.iter().filter(|it| it.0.start != op.start);
    let (reads, changes): (Vec<_>, Vec<_>) = others.partition(|it| M::is_read(&it.1));
    let last_read = reads.into_iter().rfind(|it| it.0.end < op.start);
    let earlier = changes.into_iter().filter(|it| it.0.start < op.end);
    let witness = earlier.chain(last_read).map(|it| it.0).chain([*op]);
    violation(summary, &Vec::from_iter(witness))
}
