//! Checkers judge a recording. To add one, implement [`Checker`] in a new file and list it
//! in [`CHECKERS`].
//!
//! A checker must accept every behavior of a correct server. In particular, an indeterminate
//! operation may take effect long after its client gave up.

mod accounts;
mod coverage;
mod credentials;
mod dr;
mod health;
pub mod identity;
pub mod kv2;
mod limited_writes;
mod linearizable;
mod membership;
mod model;
pub mod pki;
mod point_in_time;
mod removals;
mod set;
mod snapshot;
#[cfg(test)]
mod tests;
pub mod token_trees;
mod transit;
pub mod watch;

use std::collections::BTreeMap;

use jepsen::store::{Finding, Op, Recording, Results, Verdict};

/// The result of a call that the server rejected for a reason that its checker models.
pub const REFUSED: &str = "refused";

/// A property of a run.
trait Checker {
    /// Returns a summary of what was checked, or `None` if the run has nothing to check.
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding>;
}

const CHECKERS: [(&str, &dyn Checker); 20] = [
    ("dr", &dr::Dr),
    ("linearizable", &linearizable::Linearizable),
    ("set", &set::Set),
    ("credentials", &credentials::Credentials),
    ("kv2", &kv2::Kv2),
    ("token-trees", &token_trees::TokenTrees),
    ("limited-writes", &limited_writes::LimitedWrites),
    ("identity", &identity::Identity),
    ("transit", &transit::Transit),
    ("crl", &pki::Revocations("crl")),
    ("krl", &pki::Revocations("krl")),
    ("lease-quota", &pki::LeaseQuota),
    ("watch", &watch::Watch),
    ("removals", &removals::Removals),
    ("snapshot", &snapshot::Snapshot),
    ("point-in-time", &point_in_time::PointInTime),
    ("accounts", &accounts::Accounts),
    ("membership", &membership::MembershipRules),
    ("health", &health::Health),
    ("coverage", &coverage::Coverage),
];

/// Runs every checker.
pub fn check(recording: &Recording) -> Results {
    check_except(recording, &[])
}

/// Runs the checkers that need only the clients' operations.
pub fn check_clients(recording: &Recording) -> Results {
    check_except(recording, &["membership", "coverage"])
}

fn check_except(recording: &Recording, skipped: &[&str]) -> Results {
    let mut results = Results::default();
    for (name, checker) in CHECKERS.into_iter().filter(|it| !skipped.contains(&it.0)) {
        let finding = match checker.check(recording) {
            Ok(None) => continue,
            Ok(Some(summary)) => finding(Verdict::Valid, summary),
            Err(finding) => finding,
        };
        results.verdict = results.verdict.max(finding.verdict);
        results.checkers.insert(name.to_owned(), finding);
    }
    results
}

/// Checks only that the registers are linearizable.
pub fn check_registers(recording: &Recording) -> Result<(), Finding> {
    linearizable::Linearizable.check(recording).map(drop)
}

fn finding(verdict: Verdict, summary: String) -> Finding {
    Finding {
        verdict,
        summary,
        witness: Vec::new(),
    }
}

/// Reports a violation with the operations that prove it.
fn violation<T>(summary: impl Into<String>, witness: &[&Op]) -> Result<T, Finding> {
    let mut witness: Vec<Op> = witness.iter().copied().cloned().collect();
    witness.sort_by_key(|op| op.start);
    Err(Finding {
        witness,
        ..finding(Verdict::Invalid, summary.into())
    })
}

/// Checks the selected operations key by key. An undecided key does not hide a violation.
fn each_key(
    recording: &Recording,
    is_selected: impl Fn(&Op) -> bool,
    check: impl Fn(&[&Op]) -> Result<(), Finding>,
) -> Result<Option<String>, Finding> {
    let mut keys: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in recording.history.iter().filter(|op| is_selected(op)) {
        keys.entry(&op.key).or_default().push(op);
    }
    let count: usize = keys.values().map(Vec::len).sum();
    let mut result = Ok((0 < count).then(|| format!("{count} operations on {} keys", keys.len())));
    for ops in keys.values() {
        match check(ops) {
            Err(finding) if finding.verdict == Verdict::Invalid => return Err(finding),
            Err(undecided) => result = Err(undecided),
            Ok(()) => {}
        }
    }
    result
}

/// The elements that a `list`, `save` or `restore` holds.
fn elements(op: &Op) -> &[serde_json::Value] {
    op.value.as_array().map_or(&[], Vec::as_slice)
}
