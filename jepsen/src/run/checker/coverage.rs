//! The run tested what it was asked to test. A cluster that refuses every request would
//! pass all other checkers.

use std::collections::{BTreeMap, BTreeSet};

use jepsen::store::{Fault, Finding, Recording, Verdict};

use super::{Checker, finding};

/// Successful operations that each workload needs before the final reads.
const SUCCESSES_MIN: usize = 20;
/// A function that was tried this often must have succeeded once.
const ATTEMPTS_MAX: usize = 10;
const LONGER: &str = "raise --time-limit or --rate";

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
                let remedy = remedy(&manifest.arguments);
                gaps.push(format!("nemesis {name} never fired ({remedy})"));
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
                gaps.push(format!(
                    "only {successes} {name} operations succeeded ({LONGER})"
                ));
            }
            functions
                .retain(|_, (attempts, successes)| ATTEMPTS_MAX <= *attempts && *successes == 0);
            gaps.extend(
                functions
                    .keys()
                    .map(|f| format!("no {name} {f} succeeded ({LONGER})")),
            );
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

/// What makes a nemesis fire, given the arguments of a run in which it did not.
fn remedy(arguments: &[String]) -> &'static str {
    let has = |flag| arguments.iter().any(|it| it.starts_with(flag));
    let has_no_rounds = arguments.windows(2).any(|it| it == ["--rounds", "0"]);
    match has_no_rounds || has("--time-limit") && !has("--rounds") && !has("--every-mode") {
        true => "add --rounds 1 or --every-mode",
        false => "every attempt was skipped: use --overlap 1, or leave it out of --nemesis",
    }
}
