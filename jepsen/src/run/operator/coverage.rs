//! Which ordered pairs of steps have run.
//!
//! A walk covers (A, B) when the server accepts B on data that has been through A: on the
//! same cluster, a DR peer, or a cluster restored from a snapshot of those. The pair is
//! *adjacent* if no other step came between them.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{Model, Role, State};
use super::step::{Action, Step};

pub type Pair = (Step, Step);

/// The steps that each cluster's data has been through in one walk.
#[derive(Clone, Default)]
pub struct Trail {
    clusters: [BTreeSet<Step>; 3],
    snapshots: [BTreeSet<Step>; 2],
    /// The last step, and the clusters that it reached.
    last: Option<(Step, Vec<usize>)>,
}

impl Trail {
    /// The steps that would come before this action.
    pub fn before(&self, model: &Model, action: &Action) -> BTreeSet<Step> {
        let clusters = reach(model, action).map(|at| &self.clusters[at]);
        let source = action.snapshot().filter(|_| !action.step.saves());
        let snapshot = source.map(|slot| &self.snapshots[slot]);
        clusters.chain(snapshot).flatten().copied().collect()
    }

    /// The step that would come immediately before an action on this cluster.
    pub fn last(&self, cluster: usize) -> Option<Step> {
        let (step, clusters) = self.last.as_ref()?;
        clusters.contains(&cluster).then_some(*step)
    }

    fn extend(&mut self, model: &Model, action: &Action) {
        if action.step == Step::Init {
            (self.clusters[action.cluster], self.last) = Default::default();
            return;
        }
        let mut steps = match action.step {
            // The cluster receives nothing from the snapshot.
            Step::DrillSnapshot => self.clusters[action.cluster].clone(),
            _ => self.before(model, action),
        };
        steps.insert(action.step);
        for at in reach(model, action) {
            self.clusters[at].clone_from(&steps);
        }
        if let Some(slot) = action.snapshot().filter(|_| action.step.saves()) {
            self.snapshots[slot] = steps;
        }
        self.last = Some((action.step, reach(model, action).collect()));
    }
}

/// The clusters that an action names, and their DR peers.
fn reach(model: &Model, action: &Action) -> impl Iterator<Item = usize> {
    let primary = |at| model.source(at).unwrap_or(at);
    let primaries = [primary(action.cluster), primary(action.other())];
    (0..model.clusters.len()).filter(move |&at| primaries.contains(&primary(at)))
}

/// What all walks of a campaign have covered.
#[derive(Default)]
pub struct Coverage {
    pub ordered: BTreeSet<Pair>,
    pub adjacent: BTreeSet<Pair>,
    /// How often the server accepted and refused each step.
    pub outcomes: BTreeMap<Step, [u32; 2]>,
    attempts: BTreeMap<(Step, Situation), u32>,
    /// How often each step with its arguments ran, and how often it ended in a violation.
    failures: BTreeMap<(Step, Vec<&'static str>), [u32; 2]>,
}

/// A coarse view of a cluster: its role, those of the others, and its condition.
type Situation = (Role, [Role; 2], [bool; 9]);

impl Coverage {
    /// Counts an attempt. `model` is the state before it.
    pub fn record(&mut self, trail: &mut Trail, model: &Model, action: &Action, is_accepted: bool) {
        let step = action.step;
        *self.attempts.entry(situate(model, action)).or_default() += 1;
        let counts: &mut [u32; 2] = self.outcomes.entry(step).or_default();
        counts[usize::from(!is_accepted)] += 1;
        if !is_accepted {
            trail.last = None;
            return;
        }
        if step != Step::Init {
            let before = trail.before(model, action).into_iter();
            self.ordered.extend(before.map(|first| (first, step)));
            let last = trail.last(action.cluster);
            self.adjacent.extend(last.map(|first| (first, step)));
        }
        trail.extend(model, action);
    }

    pub fn record_verdict(&mut self, action: &Action, has_failed: bool) {
        let [runs, failures] = self
            .failures
            .entry((action.step, action.words.clone()))
            .or_default();
        (*runs, *failures) = (*runs + 1, *failures + u32::from(has_failed));
    }

    /// The share of this action's runs that ended in a violation; always below 1.
    pub fn failure_rate(&self, action: &Action) -> f64 {
        let counts = self.failures.get(&(action.step, action.words.clone()));
        counts.map_or(0.0, |&[runs, failures]| {
            f64::from(failures) / (f64::from(runs) + 0.2)
        })
    }

    /// How many times more often than this step the average step has been accepted.
    pub fn rarity(&self, step: Step) -> f64 {
        let accepted = |step| f64::from(self.outcomes.get(&step).map_or(0, |it| it[0]) + 1);
        Step::paired().map(accepted).sum::<f64>() / Step::paired().count() as f64 / accepted(step)
    }

    /// How often this step was attempted in a situation like the present one.
    pub fn attempts(&self, model: &Model, action: &Action) -> u32 {
        *self.attempts.get(&situate(model, action)).unwrap_or(&0)
    }
}

fn situate(model: &Model, action: &Action) -> (Step, Situation) {
    let role = |offset: usize| model.clusters[(action.cluster + offset) % 3].stored.dr.role;
    let cluster = &model.clusters[action.cluster];
    let condition = [
        cluster.stored.seal.kind.is_some(),
        cluster.stored.data.has_shares(),
        cluster.table.is_some(),
        cluster.is_disk_full,
        cluster.is_passive(),
        model.points.iter().any(Option::is_some),
        model.relatives(action.cluster).next().is_some(),
        cluster.is_key_service_down,
        cluster.nodes(State::Up).count() < cluster.member_count(),
    ];
    let others = [role(1).min(role(2)), role(1).max(role(2))];
    (action.step, (role(0), others, condition))
}

/// Every ordered pair of steps.
pub fn pairs() -> impl Iterator<Item = Pair> {
    Step::paired().flat_map(|first| Step::paired().map(move |second| (first, second)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::operator::model::Response;
    use crate::run::operator::step::parse;

    #[test]
    fn pairs_follow_the_data_and_need_accepted_steps() {
        let (mut model, mut trail, mut coverage) = <(Model, Trail, Coverage)>::default();
        let text = "init A; init B; rekey A; save A; kill B; rotate-key B; restore B";
        for action in parse(text).unwrap() {
            coverage.record(&mut trail, &model, &action, action.step != Step::RotateKey);
            model.apply(&action, &Response::default()).unwrap();
        }
        let ordered = [
            (Step::Save, Step::Restore),
            (Step::Rekey, Step::Save),
            (Step::Rekey, Step::Restore),
            (Step::Kill, Step::Restore),
        ];
        assert_eq!(coverage.ordered, ordered.into());
        assert_eq!(coverage.adjacent, [(Step::Rekey, Step::Save)].into());
    }
}
