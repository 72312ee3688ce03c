//! A failing sub-history, with one bar for each operation.
//!
//! The axis shows the order of calls and returns, not their times: a microsecond's
//! gap matters as much to linearizability as a minute's.

use super::OUTCOMES;
use super::canvas::{RIGHT, WIDTH};
use super::markup::{count, seconds, table, text};
use crate::store::{Micros, Op, Outcome};

const ROWS_MAX: usize = 40;
const ROW_HEIGHT: usize = 32;
const LEFT: usize = 140;
const MONOSPACE_WIDTH: usize = 8;
const LABEL_MAX: usize = 60;

pub fn draw(witness: &[Op], violation: Micros) -> String {
    let mut html =
        "<p class=note>Each bar spans a request and its response, in order but not to scale. \
        The last response is red. An indeterminate operation may take effect at any later time."
            .to_owned();
    let mut shown: Vec<&Op> = witness.iter().collect();
    if ROWS_MAX < shown.len() {
        let omitted = shown
            .drain(ROWS_MAX / 2..witness.len() - ROWS_MAX / 2)
            .len();
        html += &format!(
            " {} operations in the middle are only in results.json.",
            count(omitted)
        );
    }
    let rows = shown.iter().map(|op| {
        let reason = op.error.as_ref().map(|error| format!(": {error}"));
        [
            seconds(op.start, 6),
            seconds(op.end, 6),
            op.process.to_string(),
            op.node.clone(),
            op.f.clone(),
            op.key.clone(),
            op.value.to_string(),
            OUTCOMES[op.outcome as usize].to_owned() + &reason.unwrap_or_default(),
        ]
    });
    let headings = [
        "#Sent",
        "#Returned",
        "#Client",
        "Node",
        "Function",
        "Key",
        "Value",
        "Outcome",
    ];
    format!(
        "{html}</p>{}{}",
        diagram(&shown, violation),
        table(headings, rows, ROWS_MAX)
    )
}

fn diagram(ops: &[&Op], violation: Micros) -> String {
    // At equal times a call sorts before a return, so the two operations overlap.
    let call = |op: &Op| (op.start, false);
    let response = |op: &Op| match op.outcome {
        Outcome::Info => (u64::MAX, true),
        Outcome::Ok | Outcome::Fail => (op.end.max(op.start), true),
    };
    let mut events: Vec<_> = ops.iter().flat_map(|op| [call(op), response(op)]).collect();
    events.sort_unstable();
    events.dedup();
    let x = |event| {
        LEFT + events.partition_point(|other| *other < event) * (RIGHT - LEFT) / (events.len() - 1)
    };
    let height = ops.len() * ROW_HEIGHT;
    let mut svg = format!(
        "<svg class=history viewBox='0 0 {WIDTH} {height}' role=img aria-label='Failing operations'>"
    );
    for event in &events {
        svg += &format!("<path class=grid d='M{} 0V{height}'/>", x(*event));
    }
    for (op, y) in ops.iter().zip((4..).step_by(ROW_HEIGHT)) {
        let (left, right, baseline) = (x(call(op)), x(response(op)), y + 16);
        let class = OUTCOMES[op.outcome as usize];
        let label = match op.outcome {
            Outcome::Ok => format!("{} {}", op.f, op.value),
            _ => format!("{} {} ({class})", op.f, op.value),
        };
        let class = if response(op).0 == violation {
            "violation"
        } else {
            class
        };
        let needed = label.chars().take(LABEL_MAX).count() * MONOSPACE_WIDTH + 12;
        let (anchor, at) = if right - left < needed && right + needed <= WIDTH {
            ("start", right + 6)
        } else if left + needed <= WIDTH {
            ("start", left + 8)
        } else {
            ("end", left - 6)
        };
        svg += &format!(
            "<text class=end x={} y={baseline}>client {} → {}</text>\
             <rect class={class} x={left} y={y} width={} height=24 rx=4></rect>\
             <text class='code {anchor}' x={at} y={baseline}>{}</text>",
            LEFT - 10,
            op.process,
            text(&op.node, 8),
            right - left,
            text(&label, LABEL_MAX)
        );
    }
    svg + "</svg>"
}
