//! The run tested what it was asked to test. A cluster that refuses every request would
//! pass all other checkers.

use std::collections::{BTreeMap, BTreeSet};

use jepsen::store::{Fault, Finding, Recording, Verdict};

use super::{Checker, finding};

/// Successful operations that each workload needs before the final reads.
const SUCCESSES_MIN: usize = 20;
/// A function that was tried this often must have succeeded once.
const ATTEMPTS_MAX: usize = 10;

pub struct Coverage;

impl Checker for Coverage {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let Recording {
            manifest,
            history,
            faults,
            ..
        } = recording;
        let Some(healed) = manifest.healed else {
            return Err(finding(
                Verdict::Insufficient,
                "the run ended early".to_owned(),
            ));
        };
        let label = |fault: &Fault| format!("{}:{}", fault.nemesis, fault.mode);
        let modes: BTreeSet<_> = faults.iter().map(label).collect();
        let mut gaps = Vec::new();
        for name in &manifest.nemeses {
            if !modes.contains(name) && !faults.iter().any(|fault| fault.nemesis == *name) {
                gaps.push(format!("nemesis {name} never fired"));
            }
        }
        for name in &manifest.workloads {
            let mut functions: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
            for op in history
                .iter()
                .filter(|op| op.workload == *name && op.start < healed)
            {
                let (attempts, successes) = functions.entry(&op.f).or_default();
                let must_accept = op.f == "use" || op.f == "spend";
                *attempts += 1;
                *successes += usize::from(op.is_ok() && !(must_accept && op.value == "denied"));
            }
            let successes: usize = functions.values().map(|counts| counts.1).sum();
            if successes < SUCCESSES_MIN {
                gaps.push(format!("only {successes} {name} operations succeeded"));
            }
            functions
                .retain(|_, (attempts, successes)| ATTEMPTS_MAX <= *attempts && *successes == 0);
            gaps.extend(functions.keys().map(|f| format!("no {name} {f} succeeded")));
        }
        if !gaps.is_empty() {
            return Err(finding(Verdict::Insufficient, gaps.join("; ")));
        }
        Ok(Some(format!(
            "{} operations ({} ok) and {} faults of {} kinds in {} s",
            history.len(),
            history.iter().filter(|op| op.is_ok()).count(),
            faults.len(),
            modes.len(),
            healed / 1_000_000
        )))
    }
}
