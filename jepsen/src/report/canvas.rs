//! An SVG image with a time axis, filled from top to bottom.

use std::ops::Range;

use super::markup::{CHARACTER_WIDTH, seconds, text};
use crate::store::Micros;

/// Horizontal layout: labels, the plot, and a margin.
pub const LEFT: usize = 100;
pub const PLOT: usize = 1020;
pub const RIGHT: usize = LEFT + PLOT;
pub const WIDTH: usize = RIGHT + 24;

pub struct Canvas {
    pub svg: String,
    /// The top of the next element.
    pub y: usize,
    window: Range<Micros>,
}

impl Canvas {
    pub fn new(window: Range<Micros>) -> Self {
        Self {
            svg: String::new(),
            y: 0,
            window,
        }
    }

    pub fn duration(&self) -> Micros {
        self.window.end.saturating_sub(self.window.start).max(1)
    }

    /// The visible part of an interval, in units from the plot's left edge; never empty.
    pub fn span(&self, start: Micros, end: Micros) -> Option<Range<usize>> {
        let offset = |time: Micros| {
            let elapsed = time.saturating_sub(self.window.start) as f64;
            ((elapsed * PLOT as f64 / self.duration() as f64) as usize).min(PLOT)
        };
        let first = offset(start).min(PLOT - 1);
        (start <= self.window.end && self.window.start <= end)
            .then(|| first..offset(end).max(first + 1))
    }

    pub fn offset(&self, time: Micros) -> Option<usize> {
        self.span(time, time).map(|span| span.start)
    }

    pub fn label(&mut self, class: &str, x: usize, y: usize, label: &str) {
        self.svg += &format!(
            "<text class='{class}' x={x} y={y}>{}</text>",
            text(label, 40)
        );
    }

    pub fn path(&mut self, class: &str, data: &str) {
        if !data.is_empty() {
            self.svg += &format!("<path class='{class}' d='{data}'/>");
        }
    }

    /// A title and a legend, whose entries are also CSS classes.
    pub fn heading(&mut self, title: &str, legend: &[&str]) {
        self.y += 30;
        self.label("heading", LEFT, self.y - 8, title);
        let mut x = LEFT + 190;
        for name in legend {
            self.path(
                &format!("legend {name}"),
                &format!("M{x} {}h10v10h-10z", self.y - 17),
            );
            self.label("muted", x + 14, self.y - 8, name);
            x += 32 + name.len() * (CHARACTER_WIDTH - 1);
        }
    }

    pub fn time_axis(&mut self) {
        let step = round_step(self.duration() / 14).max(100_000);
        for tick in self.window.start.div_ceil(step)..=self.window.end / step {
            let x = LEFT + self.offset(tick * step).unwrap_or(0);
            self.path("tick", &format!("M{x} {}v4", self.y));
            let label = seconds(tick * step, usize::from(step < 1_000_000));
            self.label("muted middle", x, self.y + 16, &label);
        }
        self.y += 20;
    }

    /// A vertical line through everything drawn so far, labelled on text line `row`.
    pub fn mark(&mut self, time: Micros, name: &str, row: usize) {
        if let Some(offset) = self.offset(time) {
            self.path(
                &format!("mark {name}"),
                &format!("M{} 28V{}", LEFT + offset, self.y - 20),
            );
            self.label(
                &format!("middle {name}"),
                LEFT + offset,
                10 + 13 * row,
                name,
            );
        }
    }

    pub fn finish(self) -> String {
        format!(
            "<svg viewBox='0 0 {WIDTH} {}' role=img aria-label=Timeline>{}</svg>",
            self.y, self.svg
        )
    }
}

/// The smallest of 1, 2, 5, 10, 20, … that is at least `least`.
pub fn round_step(least: u64) -> u64 {
    let power = 10_u64.pow(least.max(1).ilog10());
    let steps = [1, 2, 5, 10].map(|factor| power.saturating_mul(factor));
    steps
        .into_iter()
        .find(|step| least <= *step)
        .unwrap_or(least)
}
