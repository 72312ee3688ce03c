//! Horizontal lanes for faults, the leader, the term, node roles and membership.

use std::collections::{BTreeMap, BTreeSet};

use super::canvas::{Canvas, LEFT, PLOT};
use super::markup::{CHARACTER_WIDTH, seconds, text};
use crate::store::{Membership, Micros, Recording, Role, Sample};

const HEIGHT: usize = 15;
/// Lanes of one kind; more than there are nemeses or nodes in a run.
const LANES_MAX: usize = 32;
/// A lane with more bars is drawn without labels and tooltips.
const LABELLED_BARS_MAX: usize = 150;
const COLORS: [&str; 8] = ["c0", "c1", "c2", "c3", "c4", "c5", "c6", "c7"];

/// Each nemesis's CSS class and lane.
pub type Bands = Vec<(&'static str, Lane)>;

struct Bar {
    class: &'static str,
    label: String,
    tooltip: String,
}

/// Bars painted onto a fixed number of cells, later ones over earlier ones.
pub struct Lane {
    bars: Vec<Bar>,
    cells: Vec<Option<usize>>,
}

impl Lane {
    fn new() -> Self {
        Self {
            bars: Vec::new(),
            cells: vec![None; PLOT],
        }
    }

    fn paint(&mut self, canvas: &Canvas, start: Micros, end: Micros, bar: Bar) {
        if let Some(span) = canvas.span(start, end) {
            self.cells[span].fill(Some(self.bars.len()));
            self.bars.push(bar);
        }
    }

    /// Sets the lane's state from `time` on.
    fn switch(&mut self, canvas: &Canvas, time: Micros, class: &'static str, label: &str) {
        if self
            .bars
            .last()
            .is_none_or(|last| last.class != class || last.label != label)
        {
            let tooltip = format!("{label} from {}", seconds(time, 2));
            let label = label.to_owned();
            self.paint(
                canvas,
                time,
                Micros::MAX,
                Bar {
                    class,
                    label,
                    tooltip,
                },
            );
        }
    }

    /// Left edge and width of each visible bar.
    fn visible(&self) -> impl Iterator<Item = (usize, usize, &Bar)> {
        let mut right = LEFT;
        self.cells.chunk_by(PartialEq::eq).filter_map(move |run| {
            right += run.len();
            Some((right - run.len(), run.len(), &self.bars[run[0]?]))
        })
    }

    /// SVG path data for the bars of one class.
    pub fn outline(&self, class: &str, y: usize, height: usize) -> String {
        let bars = self.visible().filter(|(_, _, bar)| bar.class == class);
        bars.map(|(x, width, _)| format!("M{x} {y}h{width}v{height}h-{width}"))
            .collect()
    }

    fn draw(&self, canvas: &mut Canvas, kind: &str, name: &str) {
        let (y, baseline) = (canvas.y, canvas.y + HEIGHT - 4);
        canvas.svg += &format!(
            "<g class='lane {kind}'><text class=end x={} y={baseline}>{}</text>",
            LEFT - 8,
            text(name, 12)
        );
        canvas.path("track", &format!("M{LEFT} {y}h{PLOT}v{HEIGHT}H{LEFT}"));
        if LABELLED_BARS_MAX < self.visible().count() {
            for class in self
                .bars
                .iter()
                .map(|bar| bar.class)
                .collect::<BTreeSet<_>>()
            {
                canvas.path(class, &self.outline(class, y, HEIGHT));
            }
        } else {
            for (x, width, bar) in self.visible() {
                canvas.svg += &format!(
                    "<rect class={} x={x} y={y} width={width} height={HEIGHT}><title>{}</title></rect>",
                    bar.class,
                    text(&bar.tooltip, 100)
                );
                let free = self.cells[x - LEFT + width..]
                    .iter()
                    .take_while(|cell| cell.is_none());
                let fits = bar.label.len() * (CHARACTER_WIDTH - 1) + 4 <= width + free.count();
                // The legend already names states that have a class of their own.
                if fits && bar.label != bar.class {
                    canvas.label("inside", x + 3, baseline, &bar.label);
                }
            }
        }
        canvas.svg += "</g>";
        canvas.y += HEIGHT + 2;
    }
}

/// Draws one lane for each nemesis, including those that never fired.
pub fn faults(canvas: &mut Canvas, recording: &Recording) -> Bands {
    let names = super::nemeses(recording);
    if !names.is_empty() {
        canvas.heading("Faults", &[]);
    }
    let mut bands = Bands::new();
    for (name, class) in names
        .into_iter()
        .take(LANES_MAX)
        .zip(COLORS.into_iter().cycle())
    {
        let mut lane = Lane::new();
        for fault in recording
            .faults
            .iter()
            .filter(|fault| fault.nemesis == *name)
        {
            let (start, end) = (seconds(fault.start, 2), seconds(fault.end, 2));
            let label = fault.mode.clone();
            let tooltip = format!("{label} ({}), {start} to {end}", fault.nodes.join(", "));
            lane.paint(
                canvas,
                fault.start,
                fault.end,
                Bar {
                    class,
                    label,
                    tooltip,
                },
            );
        }
        lane.draw(canvas, "nemesis", name);
        bands.push((class, lane));
    }
    bands
}

/// Draws the leader, the term, and each node's role and membership.
pub fn cluster(canvas: &mut Canvas, recording: &Recording) {
    let nodes = recording.manifest.nodes.iter().take(LANES_MAX);
    canvas.heading("Leadership", &["leader", "standby", "sealed", "down"]);
    leader_and_term(canvas, &recording.samples);
    canvas.y += 4;
    for node in nodes.clone() {
        let mut lane = Lane::new();
        for sample in recording
            .samples
            .iter()
            .filter(|sample| sample.node == *node)
        {
            let role = match sample.role {
                Role::Down => "down",
                Role::Sealed => "sealed",
                Role::Standby => "standby",
                Role::Leader => "leader",
            };
            lane.switch(canvas, sample.time, role, role);
        }
        lane.draw(canvas, "roles", node);
    }
    canvas.heading("Membership", &["voter", "non-voter", "absent"]);
    let changes = membership_changes(&recording.samples);
    for node in nodes {
        let mut lane = Lane::new();
        for (time, membership) in &changes {
            let state = match (
                membership.voters.contains(node),
                membership.non_voters.contains(node),
            ) {
                (true, _) => "voter",
                (false, true) => "non-voter",
                (false, false) => "absent",
            };
            lane.switch(canvas, *time, state, state);
        }
        lane.draw(canvas, "members", node);
    }
}

/// Of several nodes that claim to lead, shows the one with the highest term.
fn leader_and_term(canvas: &mut Canvas, samples: &[Sample]) {
    let (mut leaders, mut terms) = (Lane::new(), Lane::new());
    let (mut latest, mut highest) = (BTreeMap::new(), None);
    for sample in samples {
        latest.insert(&sample.node, sample);
        let claims = latest.values().filter(|view| view.role == Role::Leader);
        match claims.max_by_key(|view| view.term) {
            Some(view) => leaders.switch(canvas, sample.time, "even", &view.node),
            None => leaders.switch(canvas, sample.time, "none", "none"),
        }
        if let Some(term) = sample.term.filter(|_| highest < sample.term) {
            highest = Some(term);
            let class = ["even", "odd"][terms.bars.len() % 2];
            terms.switch(canvas, sample.time, class, &term.to_string());
        }
    }
    leaders.draw(canvas, "leaders", "leader");
    if highest.is_some() {
        terms.draw(canvas, "terms", "term");
    }
}

/// The newest configuration that any node reports; without indexes, the leader's.
fn membership_changes(samples: &[Sample]) -> Vec<(Micros, &Membership)> {
    let mut changes: Vec<(Micros, &Membership)> = Vec::new();
    for sample in samples {
        if let Some(seen) = &sample.membership
            && changes.last().is_none_or(|(_, known)| {
                (known.index, false) < (seen.index, sample.role == Role::Leader) && *known != seen
            })
        {
            changes.push((sample.time, seen));
        }
    }
    changes
}
