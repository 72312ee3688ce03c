//! A token's writes take effect only within its limit and before its access is withdrawn,
//! whatever the server responded. No write is denied before either point.

use jepsen::store::{Finding, Op, Recording};

use super::{Checker, each_key, elements, set, violation};
use crate::run::request::DENIED;

pub struct LimitedWrites;

impl Checker for LimitedWrites {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(recording, |op| op.workload == "limited-writes", check_token)
    }
}

fn check_token(ops: &[&Op]) -> Result<(), Finding> {
    let with = |f: &'static str| ops.iter().copied().filter(move |op| op.f == f);
    let Some(grant) = with("grant").next() else {
        return Ok(());
    };
    let limit = grant.value.as_u64().unwrap_or(u64::MAX);
    let is_listed = |add: &Op| with("list").any(|list| elements(list).contains(&add.value));
    let mut effective = Vec::from_iter(with("add").filter(|add| add.is_ok() || is_listed(add)));
    if limit < effective.len() as u64 {
        effective.push(grant);
        let summary = format!("more than the allowed {limit} writes took effect");
        return violation(summary, &effective);
    }
    let withdrawal = with("withdraw").next();
    let denials = with("add").filter(|add| add.error.as_deref() == Some(DENIED));
    let denial = denials.min_by_key(|op| op.end);
    if let Some(denial) = denial {
        // Any attempt may have spent a use. The last use can be denied after it is counted.
        let attempts = with("add").filter(|add| add.start < denial.end).count() as u64;
        if attempts < limit && withdrawal.is_none_or(|it| denial.end < it.start) {
            return violation("a permitted write was denied", &[grant, denial]);
        }
    }
    for proof in withdrawal.filter(|op| op.is_ok()).into_iter().chain(denial) {
        if let Some(late) = effective.iter().find(|add| proof.end < add.start) {
            let summary = "a write took effect after its token had lost access";
            return violation(summary, &[proof, late]);
        }
    }
    set::check_folder(ops)
}
