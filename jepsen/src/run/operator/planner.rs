//! Chooses the next action of a walk. It knows no scenario.
//!
//! The planner draws a goal, preferring what the campaign has not covered, and works backwards
//! through the goal's unmet preconditions to a step that is possible now.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::coverage::{Coverage, Pair, Trail};
use super::model::{Model, Response};
use super::step::{Action, Step};

/// How many set-up steps a goal may take, and how deep they may nest.
const SETUP_MAX: usize = 8;

pub struct Planner {
    rng: Rng,
    cluster_count: usize,
    /// A walk that repeats a few steps goes deeper than one that mixes them all.
    favourites: BTreeSet<Step>,
    goal: Option<(Step, usize)>,
    setup_count: usize,
}

impl Planner {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        Self {
            cluster_count: [1, 2, 2, 3, 3][rng.usize(..5)],
            favourites: Step::paired().filter(|_| rng.u8(..3) == 0).collect(),
            goal: None,
            setup_count: 0,
            rng,
        }
    }

    /// An action that the model allows.
    pub fn next(&mut self, model: &Model, trail: &Trail, coverage: &Coverage) -> Action {
        loop {
            let goal = match self.goal.take() {
                Some(goal) if self.setup_count < SETUP_MAX => goal,
                _ => self.draw_goal(model, trail, coverage),
            };
            // A violation ends the walk, so one that is known would hide those behind it.
            if let Some(action) = self.towards(model, goal, SETUP_MAX)
                && coverage.failure_rate(&action) <= self.rng.f64()
            {
                self.goal = ((action.step, action.cluster) != goal).then_some(goal);
                self.setup_count += 1;
                return action;
            }
        }
    }

    /// A step that a second operator may take during `action`.
    pub fn companion(&mut self, model: &Model, action: &Action) -> Option<Action> {
        let steps = Vec::from_iter(Step::paired().filter(|it| it.is_one_command()));
        (0..30).find_map(|_| {
            let (step, other) = (
                *self.rng.choice(&steps)?,
                self.rng.usize(..self.cluster_count),
            );
            let cluster = if self.rng.bool() {
                action.cluster
            } else {
                other
            };
            let companion = Action {
                kills: false,
                ..self.variant(model, (step, cluster))
            };
            model.allows_beside(action, &companion).then_some(companion)
        })
    }

    /// Gives up the present goal, because the server refused a step towards it.
    pub fn give_up(&mut self) {
        self.goal = None;
    }

    fn draw_goal(&mut self, model: &Model, trail: &Trail, coverage: &Coverage) -> (Step, usize) {
        self.setup_count = 0;
        let mut best = (f64::INFINITY, (Step::Kill, 0));
        for step in Step::paired() {
            // A step that needs much set-up would otherwise run least.
            let rarity = coverage.rarity(step).powi(2).min(8.0);
            for cluster in 0..self.cluster_count {
                let action = self.variant(model, (step, cluster));
                // The least of exponential variates wins in proportion to its weight.
                let weight = rarity * self.weight(model, trail, coverage, &action);
                let lot = -self.rng.f64().ln() / weight;
                if lot < best.0 {
                    best = (lot, (step, cluster));
                }
            }
        }
        best.1
    }

    fn weight(&self, model: &Model, trail: &Trail, coverage: &Coverage, action: &Action) -> f64 {
        let (step, before) = (action.step, trail.before(model, action));
        let is_open = |pair: Pair| {
            let is_possible = model
                .lacks_for(pair.0)
                .or(model.lacks_for(pair.1))
                .is_none();
            is_possible && !coverage.ordered.contains(&pair)
        };
        let completes = before.iter().any(|&first| is_open((first, step)));
        let begins = !before.contains(&step) && Step::paired().any(|next| is_open((step, next)));
        let last = trail.last(action.cluster);
        let adjoins = last.is_some_and(|first| !coverage.adjacent.contains(&(first, step)));
        let novelty = 1.0 / f64::from(1 + coverage.attempts(model, action));
        let favour = if self.favourites.contains(&step) {
            1.0
        } else {
            0.05
        };
        let weight =
            favour * (0.3 + novelty) + 2.0 * f64::from(completes) + 0.5 * f64::from(begins);
        match model.allows(action) {
            Ok(()) => weight + 0.5 * f64::from(adjoins),
            Err(_) => weight / 3.0,
        }
    }

    /// The goal itself if it is possible, or else the first step of its set-up.
    fn towards(&mut self, model: &Model, goal: (Step, usize), depth: usize) -> Option<Action> {
        let action = self.variant(model, goal);
        match model.allows(&action) {
            _ if self.cluster_count <= action.other().max(action.cluster) => None,
            Ok(()) => Some(action),
            Err(unmet) => self.towards(model, unmet.setup?, depth.checked_sub(1)?),
        }
    }

    /// The step with random arguments, of which it prefers those that the model allows.
    fn variant(&mut self, model: &Model, (step, cluster): (Step, usize)) -> Action {
        let mut best = Action::new(step, cluster);
        for _ in 0..8 {
            let mut action = Action::new(step, cluster);
            for (word, choices) in action.words.iter_mut().zip(step.parameters()) {
                // The simplest choice needs the least set-up, so it gets a little more weight.
                if self.rng.u8(..4) != 0 {
                    *word = choices[self.rng.usize(..choices.len())];
                }
            }
            action.kills = self.rng.u8(..6) == 0;
            match model.allows(&action) {
                _ if self.cluster_count <= action.other() => {}
                Ok(()) => return action,
                Err(unmet) if unmet.setup.is_some() => best = action,
                Err(_) => {}
            }
        }
        best
    }
}

/// Walks through the model alone, as if the server accepted everything.
pub struct Rehearsal {
    pub coverage: Coverage,
    /// The preconditions that kept one step from immediately following another.
    pub obstacles: BTreeMap<Pair, BTreeSet<&'static str>>,
}

impl Rehearsal {
    pub fn run(start: &Model, walk_count: u64, step_count: usize) -> Self {
        let (mut coverage, mut obstacles) = <(Coverage, BTreeMap<_, BTreeSet<_>>)>::default();
        for seed in 0..walk_count {
            let (mut model, mut trail) = (start.clone(), Trail::default());
            let mut planner = Planner::new(seed);
            for _ in 0..step_count {
                let action = planner.next(&model, &trail, &coverage);
                coverage.record(&mut trail, &model, &action, true);
                model.now += 1;
                if model.apply(&action, &Response::default()).is_err() {
                    break;
                }
                for step in Step::paired() {
                    let next = planner.variant(&model, (step, action.cluster));
                    let needs = obstacles.entry((action.step, step)).or_default();
                    needs.extend(model.allows(&next).err().map(|unmet| unmet.need));
                }
            }
        }
        Self {
            coverage,
            obstacles,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::operator::coverage::pairs;

    #[test]
    fn model_permits_every_ordered_pair_and_the_planner_reaches_it() {
        let covered = Rehearsal::run(&Model::default(), 150, 40).coverage.ordered;
        let missing = Vec::from_iter(pairs().filter(|pair| !covered.contains(pair)));
        assert_eq!(missing, []);
    }

    #[test]
    fn planner_leaves_out_what_the_machine_lacks() {
        let model = Model {
            lacks_volumes: true,
            lacks_postgresql: true,
            lacks_clocks: true,
            lacks_drills: true,
            ..Model::default()
        };
        let rehearsal = Rehearsal::run(&model, 10, 40);
        let mut steps = rehearsal.coverage.outcomes.keys();
        assert!(steps.all(|&step| model.lacks_for(step).is_none()));
        assert!(rehearsal.obstacles[&(Step::Kill, Step::TakeOver)].contains("PostgreSQL"));
    }
}
