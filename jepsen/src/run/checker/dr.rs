//! A promoted secondary holds a prefix of the old primary's writes, and all of them after a
//! switchover. No later promotion changes that.

use std::collections::BTreeSet;

use jepsen::store::{Finding, Op, Outcome, Recording};

use super::{Checker, each_key, elements, violation};

pub struct Dr;

impl Checker for Dr {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(recording, |op| op.workload == "dr", check_folder)
    }
}

fn check_folder(ops: &[&Op]) -> Result<(), Finding> {
    let mut listings = ops.iter().filter(|op| op.f != "add" && op.is_ok());
    let Some(listing) = listings.next() else {
        return Ok(());
    };
    let names: BTreeSet<_> = elements(listing).iter().map(|name| name.as_str()).collect();
    let (kept, lost): (Vec<&Op>, Vec<&Op>) = ops
        .iter()
        .filter(|op| op.f == "add")
        .partition(|op| names.contains(&op.value.as_str()));
    if kept.len() != names.len() {
        return violation("the secondary holds a secret that nobody wrote", &[listing]);
    }
    if let Some(refused) = kept.iter().find(|op| op.outcome == Outcome::Fail) {
        return violation("the secondary holds a refused write", &[refused]);
    }
    if let Some(lost) = lost.iter().filter(|op| op.is_ok()).min_by_key(|op| op.end) {
        if let Some(later) = kept.iter().find(|op| lost.end < op.start) {
            return violation(
                "not a prefix: the secondary lacks a write but holds a later one",
                &[lost, later],
            );
        }
        if listing.f == "switchover" {
            return violation("a switchover lost an acknowledged write", &[lost]);
        }
    }
    match listings.find(|later| later.value != listing.value) {
        Some(later) => violation("the promoted data changed later", &[listing, later]),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_failover_may_lose_writes_and_only_the_last_ones() {
        let op = |f: &str, value, start, outcome| Op {
            f: f.to_owned(),
            value,
            start,
            end: start + 1,
            outcome,
            ..Op::default()
        };
        let adds = [
            ("a", 0, Outcome::Ok),
            ("b", 2, Outcome::Info),
            ("c", 4, Outcome::Ok),
            ("d", 6, Outcome::Fail),
        ]
        .map(|(name, start, outcome)| op("add", json!(name), start, outcome));
        for (f, first, last, is_valid) in [
            ("switchover", "ac", "ac", true),
            ("switchover", "ab", "ab", false),
            ("failover", "ab", "ab", true),
            ("failover", "bc", "bc", false),
            ("failover", "acd", "acd", false),
            ("failover", "ax", "ax", false),
            ("failover", "a", "ac", false),
        ] {
            let listings = [(f, first), ("list", last)]
                .map(|(f, names)| op(f, json!(Vec::from_iter(names.chars())), 8, Outcome::Ok));
            let ops = Vec::from_iter(adds.iter().chain(&listings));
            assert_eq!(check_folder(&ops).is_ok(), is_valid, "{f} {first} {last}");
        }
    }
}
