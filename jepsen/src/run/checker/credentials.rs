//! A single-use credential works at most once. Any other works until its revocation begins,
//! and never after the revocation is acknowledged or a node has denied it.

use jepsen::store::{Finding, Op, Recording};

use super::{Checker, each_key, violation};

pub struct Credentials;

impl Checker for Credentials {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let is_selected = |op: &Op| matches!(op.f.as_str(), "issue" | "use" | "spend" | "revoke");
        each_key(recording, is_selected, check_credential)
    }
}

fn check_credential(ops: &[&Op]) -> Result<(), Finding> {
    let with = |f: &'static str, result: &'static str| {
        ops.iter()
            .copied()
            .filter(move |op| op.f == f && op.value == result)
    };
    if let [first, second, ..] = Vec::from_iter(with("spend", "accepted"))[..] {
        return violation("a single-use credential worked twice", &[first, second]);
    }
    // A revocation takes several steps, so even a refused one may have had an effect.
    let revocation = ops.iter().copied().find(|op| op.f == "revoke");
    let denial = with("use", "denied").min_by_key(|op| op.end);
    if let Some(denial) = denial
        && revocation.is_none_or(|revocation| denial.end < revocation.start)
    {
        return violation("a valid credential was denied", &[ops[0], denial]);
    }
    for proof in revocation.filter(|op| op.is_ok()).into_iter().chain(denial) {
        if let Some(late) = with("use", "accepted").find(|op| proof.end < op.start) {
            return violation("a revoked credential was accepted", &[proof, late]);
        }
    }
    Ok(())
}
