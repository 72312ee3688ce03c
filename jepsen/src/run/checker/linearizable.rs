//! Each register behaves as if every operation took effect at one instant between its
//! request and its response.

use jepsen::linearizability::{self, Action, Budget, History, Model, Operation};
use jepsen::store::{Finding, Op, Outcome, Recording, Verdict};
use serde_json::Value;

use super::{Checker, each_key, finding, violation};

pub struct Linearizable;

impl Checker for Linearizable {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(recording, Op::is_on_register, |ops| {
            for &refused in ops.iter().filter(|op| op.outcome == Outcome::Fail) {
                let value = written(refused).filter(|value| !value.is_null());
                if let Some(read) = value.and_then(|value| first_read(ops, value)) {
                    return violation("a refused write took effect", &[refused, read]);
                }
            }
            match search_register(ops)? {
                Some(witness) => violation(
                    format!(
                        "no order of the operations on {} explains their results",
                        ops[0].key
                    ),
                    &without_bystanders(witness),
                ),
                None => Ok(()),
            }
        })
    }
}

/// Searches for a linearization. Returns a failing sub-history if there is none.
pub(super) fn search<'a>(
    model: Model,
    ops: &[&'a Op],
    action: impl Fn(&Op) -> Option<Action>,
) -> Result<Option<Vec<&'a Op>>, Finding> {
    let operations = ops.iter().zip(0..).filter_map(|(op, index)| {
        Some(Operation {
            action: action(op)?,
            // The search ignores processes, so the field can lead back to `ops`.
            process: index,
            key: ops[0].key.clone(),
            call: op.start,
            returned: (op.outcome != Outcome::Info).then_some(op.end),
        })
    });
    let history = History::new(operations.collect());
    match linearizability::check(model, &history, Budget::default()).verdict {
        linearizability::Verdict::Linearizable => Ok(None),
        linearizability::Verdict::Unknown { reason } => Err(finding(Verdict::Unknown, reason)),
        linearizability::Verdict::Illegal { witness, .. } => Ok(Some(
            witness.iter().map(|it| ops[it.process as usize]).collect(),
        )),
    }
}

fn search_register<'a>(ops: &[&'a Op]) -> Result<Option<Vec<&'a Op>>, Finding> {
    let state = |value: &Value| (!value.is_null()).then(|| value.to_string().into());
    search(Model::CasRegister, ops, |op| {
        let cas = |succeeded| Action::Cas {
            from: state(&op.value[0]),
            to: state(&op.value[1]),
            succeeded,
        };
        match (op.f.as_str(), op.outcome) {
            ("read", Outcome::Ok) => Some(Action::Read(Some(state(&op.value)))),
            // Each open write doubles the search. If no read saw it, assume that it was lost.
            ("write", Outcome::Info) if first_read(ops, &op.value).is_none() => None,
            ("write", Outcome::Ok | Outcome::Info) => Some(Action::Write(state(&op.value))),
            ("cas", Outcome::Ok | Outcome::Info) => Some(cas(true)),
            ("cas", Outcome::Fail) if op.error.as_ref()?.contains("check-and-set") => {
                Some(cas(false))
            }
            _ => None,
        }
    })
}

/// Drops the writes that a violation does not need. Removing a write that no read saw
/// cannot make a legal history illegal, so the rest is still a proof.
fn without_bystanders(mut witness: Vec<&Op>) -> Vec<&Op> {
    for index in (0..witness.len()).rev() {
        let op = witness.remove(index);
        let is_unseen = op.f == "write" && first_read(&witness, &op.value).is_none();
        if !is_unseen || !matches!(search_register(&witness), Ok(Some(_))) {
            witness.insert(index, op);
        }
    }
    witness
}

fn written(op: &Op) -> Option<&Value> {
    match op.f.as_str() {
        "write" => Some(&op.value),
        "cas" => Some(&op.value[1]),
        _ => None,
    }
}

fn first_read<'a>(ops: &[&'a Op], value: &Value) -> Option<&'a Op> {
    ops.iter()
        .copied()
        .find(|op| op.is_ok() && op.f == "read" && op.value == *value)
}
