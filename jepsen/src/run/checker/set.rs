//! No acknowledged write is lost, no refused write is applied, and an element that was
//! listed once is listed from then on.

use std::collections::BTreeMap;

use jepsen::store::{Finding, Op, Outcome, Recording};

use super::{Checker, each_key, elements, violation};

pub struct Set;

impl Checker for Set {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(recording, |op| op.workload == "set", check_folder)
    }
}

pub(super) fn check_folder(ops: &[&Op]) -> Result<(), Finding> {
    let adds = ops.iter().filter(|op| op.f == "add");
    let adds: BTreeMap<_, &Op> = adds.map(|&add| (add.value.as_str(), add)).collect();
    let lists: Vec<&Op> = ops
        .iter()
        .copied()
        .filter(|op| op.f == "list" && op.is_ok())
        .collect();
    for &list in &lists {
        for element in elements(list) {
            match adds
                .get(&element.as_str())
                .filter(|add| add.start < list.end)
            {
                None => return violation(format!("{element} was never written"), &[list]),
                Some(add) if add.outcome == Outcome::Fail => {
                    return violation("a refused write took effect", &[add, list]);
                }
                Some(_) => {}
            }
        }
    }
    for add in adds.into_values() {
        let (with, without): (Vec<&Op>, Vec<&Op>) = lists
            .iter()
            .partition(|list| elements(list).contains(&add.value));
        let proofs = with.iter().copied().chain(add.is_ok().then_some(add));
        if let Some(proof) = proofs.min_by_key(|op| op.end)
            && let Some(miss) = without.last().filter(|list| proof.end < list.start)
        {
            let summary = match with.iter().any(|list| miss.start < list.start) {
                true => format!("a stale listing lacks {}", add.value),
                false => format!("the write of {} was lost", add.value),
            };
            return violation(summary, &[proof, miss]);
        }
    }
    Ok(())
}
