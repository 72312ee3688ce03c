//! What the checkers found and what the run covered.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::charts::{Latencies, percentile};
use super::markup::{count, details, seconds, table, text};
use super::{OUTCOMES, verdict_name};
use crate::store::{Recording, Results};

const ROWS_MAX: usize = 100;

pub fn checkers(results: &Results) -> String {
    let mut findings: Vec<_> = results.checkers.iter().collect();
    findings.sort_by_key(|(_, finding)| Reverse(finding.verdict));
    let mut html = "<table><tr><th>Checker<th>Verdict<th>Finding".to_owned();
    for (name, finding) in findings {
        let verdict = verdict_name(finding.verdict);
        let (name, summary) = (text(name, 80), text(&finding.summary, 4000));
        html += &format!("<tr><td>{name}<td class='verdict {verdict}'>{verdict}<td>{summary}");
    }
    html + "</table>"
}

pub fn incidents(recording: &Recording) -> String {
    let rows = recording
        .incidents
        .iter()
        .map(|one| [seconds(one.time, 3), one.node.clone(), one.message.clone()]);
    table(["#Time", "Node", "Incident"], rows, ROWS_MAX)
}

pub fn operations(recording: &Recording) -> String {
    let mut functions: BTreeMap<_, Latencies> = BTreeMap::new();
    let mut errors: BTreeMap<_, usize> = BTreeMap::new();
    for op in &recording.history {
        let latencies = functions.entry((&op.workload, &op.f)).or_default();
        latencies[op.outcome as usize].push(op.end.saturating_sub(op.start));
        if let Some(error) = &op.error {
            *errors
                .entry((OUTCOMES[op.outcome as usize], error))
                .or_default() += 1;
        }
    }
    let rows = functions
        .into_iter()
        .map(|((workload, f), [mut ok, failed, open])| {
            ok.sort_unstable();
            let latency = |percent| {
                percentile(&ok, percent).map_or("–".to_owned(), |time| {
                    format!("{:.1} ms", time as f64 / 1e3)
                })
            };
            [
                workload.clone(),
                f.clone(),
                count(ok.len()),
                count(failed.len()),
                count(open.len()),
                latency(50),
                latency(99),
                latency(100),
            ]
        });
    let headings = [
        "Workload",
        "Function",
        "#Ok",
        "#Failed",
        "#Indeterminate",
        "#Median",
        "#p99",
        "#Maximum",
    ];
    let mut errors: Vec<_> = errors.into_iter().collect();
    errors.sort_by_key(|(_, times)| Reverse(*times));
    let errors = errors
        .into_iter()
        .map(|((outcome, error), times)| [count(times), outcome.to_owned(), error.clone()]);
    table(headings, rows, ROWS_MAX)
        + &details(
            "Errors",
            &table(["#Count", "Outcome", "Error"], errors, ROWS_MAX),
        )
}

pub fn faults(recording: &Recording) -> String {
    let planned = super::nemeses(recording).into_iter();
    let mut nemeses: BTreeMap<_, BTreeMap<_, usize>> =
        planned.map(|name| (name, BTreeMap::new())).collect();
    for fault in &recording.faults {
        let modes = nemeses.entry(fault.nemesis.as_str()).or_default();
        *modes.entry(&fault.mode).or_default() += 1;
    }
    let rows = nemeses.into_iter().map(|(name, modes)| {
        let listed: Vec<_> = modes
            .iter()
            .map(|(mode, times)| format!("{mode} ({times})"))
            .collect();
        [
            name.to_owned(),
            count(modes.values().sum()),
            listed.join(", "),
        ]
    });
    table(["Nemesis", "#Injected", "Modes"], rows, ROWS_MAX)
}
