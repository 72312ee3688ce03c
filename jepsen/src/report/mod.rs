//! A run as one HTML page with inline SVG, without scripts or external resources.
//!
//! Charts are binned and lists are capped, so the page's size does not depend on the
//! length of the run. Every recorded string passes through `markup::text`.

mod canvas;
mod charts;
mod lanes;
mod markup;
mod tables;
mod witness;

use std::collections::BTreeSet;
use std::ops::Range;

use crate::store::{Micros, Op, Outcome, Recording, Results, Verdict};
use canvas::Canvas;
use markup::{count, details, seconds, text};

/// Runs longer than this are also drawn in [`SLICES`] parts.
const LONG_RUN: Micros = 180_000_000;
const SLICES: u64 = 8;
/// Time shown before and after a violation.
const CONTEXT: Micros = 3_000_000;

/// Renders a run's `index.html`.
#[must_use]
pub fn render(recording: &Recording, results: &Results) -> String {
    let end = end_of(recording);
    let verdict = verdict_name(results.verdict);
    let mut page = format!(
        "<!doctype html><html lang=en><meta charset=utf-8>\
         <meta name=viewport content='width=device-width, initial-scale=1'>\
         <meta http-equiv=Content-Security-Policy \
         content=\"default-src 'none'; style-src 'unsafe-inline'\">\
         <title>{verdict}: jepsen run, seed {}</title><style>{}</style><main>",
        recording.manifest.seed,
        include_str!("style.css")
    );
    page += &header(recording, results, end);
    let mut marks = Vec::new();
    for (name, finding) in &results.checkers {
        if let Some(time) = violation_time(&finding.witness) {
            let window = time.saturating_sub(CONTEXT)..time.saturating_add(CONTEXT).min(end);
            let body = witness::draw(&finding.witness, time)
                + &details(
                    "The cluster at that time",
                    &timeline(recording, window, &[time]),
                );
            page += &section(
                "witness",
                &format!("Smallest failing sub-history: {name}"),
                &body,
            );
            marks.push(time);
        }
    }
    if !recording.incidents.is_empty() {
        page += &section("incidents", "Incidents", &tables::incidents(recording));
    }
    // Sampling begins once the cluster has formed, which can take longer than the test.
    let formed = recording.samples.first().map_or(0, |sample| sample.time);
    let first = marks.iter().copied().fold(formed, Micros::min);
    let mut charts = timeline(recording, first..end, &marks);
    if LONG_RUN < end {
        let length = end.div_ceil(SLICES);
        for start in (0..SLICES).map(|slice| slice * length) {
            let end = start.saturating_add(length);
            let title = format!("Zoom: {} to {}", seconds(start, 0), seconds(end, 0));
            charts += &details(&title, &timeline(recording, start..end, &marks));
        }
    }
    page += &section("timeline", "Timeline", &charts);
    page += &section("checkers", "Checkers", &tables::checkers(results));
    page += &section("operations", "Operations", &tables::operations(recording));
    page += &section("faults", "Faults", &tables::faults(recording));
    page += &section(
        "run",
        "Repeat this run",
        &command(&recording.manifest.arguments),
    );
    page + "</main></html>\n"
}

fn header(recording: &Recording, results: &Results, end: Micros) -> String {
    let Recording {
        manifest, history, ..
    } = recording;
    let verdict = verdict_name(results.verdict);
    let mut html = format!("<header class={verdict}><h1>{verdict}</h1>");
    if results.verdict == Verdict::Valid {
        html += "<p>No checker found a violation.</p>";
    }
    for (name, finding) in &results.checkers {
        if finding.verdict != Verdict::Valid && finding.verdict == results.verdict {
            html += &format!(
                "<p><b>{}:</b> {}</p>",
                text(name, 80),
                text(&finding.summary, 400)
            );
        }
    }
    let succeeded = history
        .iter()
        .filter(|op| op.outcome == Outcome::Ok)
        .count();
    html += "<dl>";
    for (name, value) in [
        ("Operations", count(history.len())),
        ("Succeeded", count(succeeded)),
        ("Faults", count(recording.faults.len())),
        ("Duration", seconds(end, 0)),
        ("Nodes", count(manifest.nodes.len())),
        ("Seed", manifest.seed.to_string()),
        ("Workloads", manifest.workloads.join(", ")),
        ("Server", manifest.server.clone()),
    ] {
        html += &format!("<div><dt>{name}</dt><dd>{}</dd></div>", text(&value, 100));
    }
    html + "</dl></header>"
}

fn section(class: &str, title: &str, body: &str) -> String {
    format!(
        "<section class={class}><h2>{}</h2>{body}</section>\n",
        text(title, 120)
    )
}

/// Faults, client load and cluster state on one time axis.
fn timeline(recording: &Recording, window: Range<Micros>, violations: &[Micros]) -> String {
    let mut canvas = Canvas::new(window);
    let bands = lanes::faults(&mut canvas, recording);
    charts::draw(&mut canvas, &recording.history, &bands);
    canvas.time_axis();
    lanes::cluster(&mut canvas, recording);
    canvas.time_axis();
    if let Some(time) = recording.manifest.healed {
        canvas.mark(time, "healed", 1);
    }
    for time in violations {
        canvas.mark(*time, "violation", 0);
    }
    canvas.finish()
}

/// A sub-history becomes impossible when its last definite operation returns.
fn violation_time(witness: &[Op]) -> Option<Micros> {
    let times = witness.iter().map(|op| match op.outcome {
        Outcome::Info => op.start,
        Outcome::Ok | Outcome::Fail => op.end,
    });
    times.max()
}

/// The nemeses that were requested, as `NAME` or `NAME:MODE`, or that fired.
fn nemeses(recording: &Recording) -> BTreeSet<&str> {
    let requested = recording
        .manifest
        .nemeses
        .iter()
        .filter_map(|name| name.split(':').next());
    let fired = recording.faults.iter().map(|fault| fault.nemesis.as_str());
    requested.chain(fired).collect()
}

fn end_of(recording: &Recording) -> Micros {
    let operations = recording.history.iter().map(|op| op.end);
    let faults = recording.faults.iter().map(|fault| fault.end);
    let samples = recording.samples.iter().map(|sample| sample.time);
    operations.chain(faults).chain(samples).max().unwrap_or(0)
}

/// The arguments, quoted for a POSIX shell.
fn command(arguments: &[String]) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=,./:".contains(c);
    let quote = |word: &String| match !word.is_empty() && word.chars().all(is_plain) {
        true => word.clone(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    };
    let words: Vec<String> = arguments.iter().map(quote).collect();
    format!("<pre>{}</pre>", text(&words.join(" "), 4000))
}

fn verdict_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Valid => "valid",
        Verdict::Unknown => "unknown",
        Verdict::Insufficient => "insufficient",
        Verdict::Invalid => "invalid",
    }
}

/// Name and CSS class of each [`Outcome`], indexed by its discriminant.
const OUTCOMES: [&str; 3] = ["ok", "failed", "indeterminate"];

#[cfg(test)]
mod tests;
