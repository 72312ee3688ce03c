//! Every ciphertext decrypts on every node, and each rotation makes a version of its own.

use std::collections::BTreeMap;

use jepsen::store::{Finding, Op, Recording};

use super::{Checker, each_key, elements, violation};

pub struct Transit;

impl Checker for Transit {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(
            recording,
            |op| op.workload == "transit" && op.is_ok(),
            check_key,
        )
    }
}

fn check_key(ops: &[&Op]) -> Result<(), Finding> {
    let with = |f: &'static str| ops.iter().copied().filter(move |op| op.f == f);
    if let Some(op) = with("decrypt").find(|op| !elements(op).is_empty()) {
        return violation("a ciphertext does not decrypt", &[op]);
    }
    let mut versions = BTreeMap::new();
    for op in with("rotate") {
        if let Some(other) = versions.insert(op.value.as_u64(), op) {
            return violation("two rotations made the same version", &[other, op]);
        }
    }
    Ok(())
}
