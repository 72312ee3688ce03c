//! Reduces a failing sequence to one in which every step and argument matters.

use super::model::{Model, Response};
use super::step::{Action, CLUSTERS};

const PARAMETERS_MAX: usize = 6;

/// Removes steps and simplifies arguments while the sequence still fails.
///
/// `fails` runs a sequence. If that fails in the same way, it returns the actions that ran,
/// without those that had become impossible or came after the failure.
pub async fn shrink(
    actions: Vec<Action>,
    fails: impl AsyncFnMut(Vec<Action>) -> Option<Vec<Action>>,
) -> Vec<Action> {
    let mut shrinker = Shrinker {
        best: actions,
        passed: Vec::new(),
        fails,
    };
    for cluster in 0..CLUSTERS.len() {
        let mut candidate = shrinker.best.clone();
        candidate.retain(|action| action.cluster != cluster);
        shrinker.attempt(candidate).await;
    }
    let mut span = shrinker.best.len().div_ceil(4);
    while 1 < span {
        shrinker.remove_steps(span).await;
        span /= 2;
    }
    loop {
        let before = shrinker.best.clone();
        shrinker.remove_steps(1).await;
        shrinker.simplify_arguments().await;
        if shrinker.best == before {
            return before;
        }
    }
}

struct Shrinker<F> {
    best: Vec<Action>,
    /// Sequences that did not fail. A run takes seconds, so none is repeated.
    passed: Vec<Vec<Action>>,
    fails: F,
}

impl<F: AsyncFnMut(Vec<Action>) -> Option<Vec<Action>>> Shrinker<F> {
    async fn attempt(&mut self, candidate: Vec<Action>) {
        let is_hopeless = reaches_end(&self.best) && !reaches_end(&candidate);
        if is_hopeless || candidate == self.best || self.passed.contains(&candidate) {
            return;
        }
        match (self.fails)(candidate.clone()).await {
            Some(ran) => self.best = ran,
            None => self.passed.push(candidate),
        }
    }

    /// Later steps go first, because they may depend on earlier ones.
    async fn remove_steps(&mut self, span: usize) {
        let mut end = self.best.len().saturating_sub(1);
        while 0 < end {
            let (start, mut candidate) = (end.saturating_sub(span), self.best.clone());
            candidate.drain(start..end);
            self.attempt(candidate).await;
            end = start.min(self.best.len().saturating_sub(1));
        }
    }

    async fn simplify_arguments(&mut self) {
        for position in 0..self.best.len() {
            for parameter in (0..PARAMETERS_MAX + 4).rev() {
                let mut candidate = self.best.clone();
                let Some(action) = candidate.get_mut(position) else {
                    return;
                };
                match action.step.parameters().get(parameter) {
                    Some(choices) => action.words[parameter] = choices[0],
                    None => match parameter.checked_sub(PARAMETERS_MAX) {
                        Some(0) => action.kills = false,
                        Some(1) => action.uses_standby = false,
                        Some(2) => drop(action.faults.pop()),
                        Some(_) => drop(action.faults.drain(..action.faults.len().min(1))),
                        None => continue,
                    },
                }
                // The simpler argument may take the place of a later step, such as a migration.
                let without =
                    |later: usize| [&candidate[..later], &candidate[later + 1..]].concat();
                let mut shorter = (position + 1..candidate.len() - 1).map(without);
                let repair = shorter.find(|it| !reaches_end(&candidate) && reaches_end(it));
                self.attempt(repair.unwrap_or(candidate)).await;
            }
        }
    }
}

/// Whether the model allows the last action, if the server accepts all that it allows.
fn reaches_end(actions: &[Action]) -> bool {
    let (mut model, mut is_allowed) = (Model::default(), false);
    for action in actions {
        model.now += 1;
        is_allowed = model.allows(action).is_ok();
        if is_allowed {
            // A violation of the model's own may be the failure that is being shrunk.
            let _ = model.apply(action, &Response::default());
        }
    }
    is_allowed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::operator::step::{Step, parse, print};

    #[tokio::test]
    async fn only_the_steps_and_arguments_that_matter_remain() {
        let text = "init B; init A transit three-nodes; kill B; rekey A verify 2-of-3 +kill; \
            stop A 2; save A; rotate-key A; start A 2; rotate-root A +kill; lose B";
        // The planted fault: `rotate-root` after a verified rekey, under a transit seal.
        let fails = async |mut actions: Vec<Action>| {
            let find = |word| actions.iter().position(|action| action.has(word));
            let start = find("transit").and(find("verify"))?;
            let is_last = |action: &Action| action.step == Step::RotateRoot;
            actions.truncate(start + actions[start..].iter().position(is_last)? + 1);
            Some(actions)
        };
        assert_eq!(
            print(&shrink(parse(text).unwrap(), fails).await),
            "init A transit shares raft one-node by-hand short-periods; rekey A verify 1-of-1; rotate-root A"
        );
    }

    #[tokio::test]
    async fn simpler_argument_replaces_a_step() {
        let actions = parse("init A postgresql; migrate-storage A; save A stdout").unwrap();
        let fails = async |actions: Vec<Action>| actions.last()?.has("stdout").then_some(actions);
        assert_eq!(
            print(&shrink(actions, fails).await),
            "init A shamir shares raft one-node by-hand short-periods; save A s1 stdout"
        );
    }

    #[tokio::test]
    async fn failure_that_does_not_recur_keeps_its_sequence() {
        let actions = parse("init A static; rekey A; kill A").unwrap();
        assert_eq!(shrink(actions.clone(), async |_| None).await, actions);
    }
}
