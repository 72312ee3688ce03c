//! A saved archive is a consistent cut, and a restore is atomic.
//!
//! Both follow if each folder is linearizable as one value: `add` appends a name, `list`
//! and `save` read all names, and `restore` replaces them.

use jepsen::linearizability::{Action, Model};
use jepsen::store::{Finding, Op, Outcome, Recording};
use serde_json::Value;

use super::linearizable::search;
use super::{Checker, each_key, elements, violation};

/// How many indeterminate restores of earlier rounds may take effect within one round.
const LATE_RESTORES_MAX: usize = 3;

pub struct Snapshot;

impl Checker for Snapshot {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let is_open_restore = |op: &&Op| op.f == "restore" && op.outcome == Outcome::Info;
        let open: Vec<&Op> = recording.history.iter().filter(is_open_restore).collect();
        each_key(
            recording,
            |op| op.workload == "snapshot",
            |round| {
                let earlier = open.iter().rev().filter(|op| op.start < round[0].start);
                let ops =
                    Vec::from_iter(round.iter().chain(earlier.take(LATE_RESTORES_MAX)).copied());
                let adds = Vec::from_iter(round.iter().copied().filter(|op| op.f == "add"));
                match search(Model::Kv, &ops, |op| action(op, &round[0].key, &adds))? {
                    Some(witness) => {
                        violation("an archive or a restore is torn or stale", &witness)
                    }
                    None => Ok(()),
                }
            },
        )
    }
}

fn action(op: &Op, key: &str, adds: &[&Op]) -> Option<Action> {
    // Acknowledged adds are sequential, which fixes the order of the names. An indeterminate
    // one has no place in that order, so its name is ignored everywhere.
    let names = || {
        let add_of = |name: &Value| adds.iter().find(|add| add.value == *name);
        let mut names: Vec<&Value> = elements(op).iter().collect();
        names.retain(|name| add_of(name).is_none_or(|add| add.outcome != Outcome::Info));
        names.sort_by_key(|name| add_of(name).map(|add| add.start));
        Some(String::from_iter(names.iter().map(ToString::to_string)).into())
    };
    match (op.f.as_str(), op.outcome) {
        ("add", Outcome::Ok) => Some(Action::Append(op.value.to_string().into())),
        ("list" | "save", Outcome::Ok) => Some(Action::Read(Some(names()))),
        // That archive is older than this folder.
        ("restore", _) if op.key != key => Some(Action::Write(Model::Kv.initial())),
        ("restore", Outcome::Ok | Outcome::Info) => Some(Action::Write(names())),
        _ => None,
    }
}
