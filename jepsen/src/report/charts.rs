//! Latency and throughput over time, by the time at which operations completed.

use super::OUTCOMES;
use super::canvas::{Canvas, LEFT, PLOT, RIGHT, round_step};
use super::lanes::Bands;
use super::markup::count;
use crate::store::{Micros, Op, Outcome};

/// Width of a time bin, and the pitch of the latency dots.
const BIN: usize = 4;
const BINS: usize = PLOT / BIN;
const DECADES: [&str; 6] = ["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"];
const DECADE_HEIGHT: usize = 32;
const LATENCY_HEIGHT: usize = DECADE_HEIGHT * (DECADES.len() - 1);
const THROUGHPUT_HEIGHT: usize = 100;

/// Sorted latencies for each outcome.
pub type Latencies = [Vec<Micros>; 3];

pub fn draw(canvas: &mut Canvas, history: &[Op], bands: &Bands) {
    let mut bins = vec![Latencies::default(); BINS];
    for op in history {
        if let Some(offset) = canvas.offset(op.end) {
            bins[offset / BIN][op.outcome as usize].push(op.end.saturating_sub(op.start));
        }
    }
    bins.iter_mut()
        .flatten()
        .for_each(|bin| bin.sort_unstable());
    canvas.heading("Latency", &[&OUTCOMES[..], &["median", "p99"]].concat());
    background(canvas, bands, LATENCY_HEIGHT);
    latency(canvas, &bins);
    canvas.heading("Operations per second", &OUTCOMES);
    background(canvas, bands, THROUGHPUT_HEIGHT);
    throughput(canvas, &bins);
}

/// The nearest-rank percentile.
pub fn percentile(sorted: &[Micros], percent: usize) -> Option<Micros> {
    sorted
        .get((sorted.len() * percent).div_ceil(100).checked_sub(1)?)
        .copied()
}

/// Draws the fault bands and moves to the chart's baseline.
fn background(canvas: &mut Canvas, bands: &Bands, height: usize) {
    for (class, lane) in bands {
        canvas.path(
            &format!("band {class}"),
            &lane.outline(class, canvas.y, height),
        );
    }
    canvas.y += height;
}

fn grid_line(canvas: &mut Canvas, height: usize, label: &str) {
    let y = canvas.y - height;
    canvas.path("grid", &format!("M{LEFT} {y}H{RIGHT}"));
    canvas.label("muted end", LEFT - 8, y + 4, label);
}

fn latency(canvas: &mut Canvas, bins: &[Latencies]) {
    for (decade, label) in DECADES.iter().enumerate() {
        grid_line(canvas, decade * DECADE_HEIGHT, label);
    }
    let height = |latency: Micros| {
        let decades = (latency as f64 / 100.0).log10();
        ((decades * DECADE_HEIGHT as f64) as usize).min(LATENCY_HEIGHT - 1)
    };
    for (outcome, class) in OUTCOMES.iter().enumerate() {
        let mut dots = String::new();
        for (bin, x) in bins.iter().zip((LEFT + BIN / 2..).step_by(BIN)) {
            let mut rows: Vec<usize> = bin[outcome].iter().map(|one| height(*one) / BIN).collect();
            rows.dedup();
            // The style sheet dashes each stroke into one dot per row.
            for run in rows.chunk_by(|below, above| below + 1 == *above) {
                dots += &format!("M{x} {}v-{}", canvas.y - run[0] * BIN, run.len() * BIN);
            }
        }
        canvas.path(&format!("dots {class}"), &dots);
    }
    for (class, percent) in [("p99", 99), ("median", 50)] {
        let (mut line, mut pen) = (String::new(), 'M');
        for (bin, x) in bins.iter().zip((LEFT + BIN / 2..).step_by(BIN)) {
            let value = percentile(&bin[Outcome::Ok as usize], percent);
            line.extend(value.map(|value| format!("{pen}{x} {}", canvas.y - height(value))));
            pen = if value.is_some() { 'L' } else { 'M' };
        }
        canvas.path(&format!("line {class}"), &line);
    }
}

fn throughput(canvas: &mut Canvas, bins: &[Latencies]) {
    let bin_seconds = canvas.duration() as f64 / 1e6 / BINS as f64;
    let rate =
        |layers: &[Vec<Micros>]| layers.iter().map(Vec::len).sum::<usize>() as f64 / bin_seconds;
    let peak = bins.iter().map(|bin| rate(bin)).fold(1.0, f64::max).ceil() as usize;
    let step = round_step(peak.div_ceil(4) as u64) as usize;
    let top = peak.next_multiple_of(step);
    for value in (0..=top).step_by(step) {
        grid_line(canvas, value * THROUGHPUT_HEIGHT / top, &count(value));
    }
    // Stacked: each area covers the lower part of the one before.
    for (outcome, class) in OUTCOMES.iter().enumerate().rev() {
        let mut area = format!("M{LEFT} {}", canvas.y);
        for bin in bins {
            let height = rate(&bin[..=outcome]) / top as f64 * THROUGHPUT_HEIGHT as f64;
            area += &format!("V{}h{BIN}", canvas.y - height.ceil() as usize);
        }
        canvas.path(&format!("area {class}"), &format!("{area}V{}z", canvas.y));
    }
}
