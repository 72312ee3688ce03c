//! The leader refuses every unforced change that would cost the quorum.
//!
//! The workload asks only for such changes. One that passes the guard usually cannot commit,
//! so the response is an error that says that the change is in the log.

use jepsen::store::{Finding, Op, Recording};

use super::{Checker, REFUSED, each_key, violation};

const IN_THE_LOG: [&str; 2] = ["change was not committed", "change was committed"];

pub struct Removals;

impl Checker for Removals {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(recording, |op| op.workload == "removals", check_member)
    }
}

fn check_member(ops: &[&Op]) -> Result<(), Finding> {
    for op in ops {
        let error = op.error.as_deref().unwrap_or_default();
        if op.is_ok() && op.value != REFUSED || IN_THE_LOG.iter().any(|it| error.contains(it)) {
            return violation("the leader allowed a change that costs the quorum", &[op]);
        }
    }
    Ok(())
}
