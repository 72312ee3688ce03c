//! Takes a step under its faults, and finds out what it has done.
//!
//! An operator whose command fails without a clear answer repairs the nodes, and then either runs
//! the command again or looks at the cluster. The checks must then pass as if each such command
//! had run wholly or not at all.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::bail;
use tokio::sync::watch;
use tokio::time::sleep;

use super::super::fault::{Fault, Kind};
use super::super::machine::HUNG_UP;
use super::super::model::{Model, Response, State};
use super::super::runbook::Struck;
use super::super::step::{Action, Step};
use super::super::violation::{Invariant, Refused, Undecided, Violation};
use super::{DISCARDING, Walk};

/// A server goes on with a command whose client has left.
const SETTLING: Duration = Duration::from_secs(10);
/// After this time, what the nodes send for the last checks no longer counts as effects.
const QUIET: Duration = Duration::from_millis(50);
const ATTEMPTS: usize = 4;

/// A command's step number and action, and its response if it has run.
type Taken = (u32, Action, Response);

/// What the operator knows about a command.
enum Outcome {
    Accepted(Response),
    Refused,
    /// With what the response would be.
    Unknown(Response),
}

impl Walk<'_> {
    pub(super) async fn take_under_faults(
        &mut self,
        action: &Action,
    ) -> anyhow::Result<Option<Refused>> {
        let (at, before, second) = (action.cluster, self.model().clone(), self.operator.clone());
        sleep(QUIET).await;
        let _ = self.operator.find_active(at).await;
        let ((ending, is_over), struck) = (watch::channel(false), RefCell::<Struck>::default());
        self.operator.begin_doubt();
        let work = async {
            let first = crate::scheduler::effect_count();
            let outcome = self.persist(action).await;
            self.effect_count = crate::scheduler::effect_count() - first;
            ending.send_replace(true);
            outcome
        };
        let (outcome, ()) =
            tokio::try_join!(work, second.inject((at, &action.faults), &is_over, &struck))?;
        let (struck, writes) = (struck.take(), std::mem::take(&mut self.doubtful_writes));
        self.fault_count += struck.faults.len();
        let mut commands = vec![(before.now, action.clone(), outcome)];
        if let Some((action, outcome)) = struck.companion {
            commands.push((before.now + 1, action, self.classify(outcome)?));
        }
        let is_refused = matches!(commands[0].2, Outcome::Refused);
        let histories = histories(&commands);
        if commands
            .iter()
            .any(|it| matches!(it.2, Outcome::Unknown(_)))
        {
            sleep(SETTLING).await;
        }
        let mut failures = Vec::new();
        for history in &histories {
            self.assume(&before, history, &writes, &struck.faults);
            match self
                .confirm(at, history)
                .await
                .map_err(anyhow::Error::downcast::<Violation>)
            {
                Ok(()) => {
                    self.forget_unchecked(&commands);
                    return Ok(is_refused.then(|| Refused("it was interrupted".into())));
                }
                Err(violation) => failures.push((describe(history), violation?)),
            }
        }
        self.explain(&before, &commands, &struck.faults, &failures)
    }

    /// No check reads the setting of emergency unseal, so a history that passes says nothing of it.
    fn forget_unchecked(&mut self, commands: &[(u32, Action, Outcome)]) {
        for (_, action, outcome) in commands {
            let is_certain = commands.len() == 1 && !matches!(outcome, Outcome::Unknown(_));
            if action.step == Step::ConfigureEmergency && !is_certain {
                let data = &mut self.operator.model.clusters[action.cluster].stored.data;
                data.has_emergency_unseal = None;
            }
        }
    }

    /// Fails with the verdict on clusters that match no history. `failures` says why for each.
    fn explain(
        &self,
        before: &Model,
        commands: &[(u32, Action, Outcome)],
        faults: &[Fault],
        failures: &[(String, Violation)],
    ) -> anyhow::Result<Option<Refused>> {
        let loses_keys = |(number, action, outcome): &(u32, Action, Outcome)| {
            let has_shares = before.clusters[action.cluster].stored.data.has_shares();
            action.step == Step::Rekey
                && !(action.has("verify") && has_shares)
                && matches!(outcome, Outcome::Unknown(_))
                && self.operator.shares(*number).is_empty()
        };
        if commands.iter().any(loses_keys) {
            if faults.iter().any(Fault::may_lose_responses) {
                bail!(Undecided(
                    "the only response with the new keys was lost".into()
                ));
            }
            bail!(Invariant::Keys.broken(
                "a graceful stop loses the only keys",
                failures[0].1.to_string()
            ));
        } else if let [(_, only)] = failures {
            bail!(only.clone());
        }
        let reasons = failures
            .iter()
            .map(|(history, violation)| format!("\n    after {history}: {violation}"));
        bail!(
            Invariant::Atomicity
                .broken("a command takes effect in part", String::from_iter(reasons))
        )
    }

    /// Runs a step until it has an outcome that the operator does not answer with another attempt.
    async fn persist(&mut self, action: &Action) -> anyhow::Result<Outcome> {
        let (at, mut unknown) = (action.cluster, None);
        for attempt in 0..ATTEMPTS as u32 {
            sleep(SETTLING * attempt / 2).await;
            let (outcome, writes) = self
                .amid_writes(super::held(action), self.operator.begin(action))
                .await;
            let kept = writes
                .into_iter()
                .filter(|it| it.0 != at || !DISCARDING.contains(&action.step));
            self.doubtful_writes.extend(kept);
            if action.kills && attempt == 0 {
                (self.operator.hosts(at, State::Up)).for_each(|host| self.operator.kill(host));
            }
            match self.classify(outcome)? {
                Outcome::Accepted(response) => return self.complete(action, response).await,
                Outcome::Refused if action.step.is_one_command() => {
                    // The reason may be that an earlier attempt has taken effect.
                    return self
                        .revive(action, unknown.unwrap_or(Outcome::Refused))
                        .await;
                }
                outcome if !action.step.is_repeatable() => {
                    return self.revive(action, outcome).await;
                }
                outcome => unknown = Some(self.revive(action, outcome).await?),
            }
        }
        bail!(Undecided(format!(
            "{ATTEMPTS} attempts failed: {}",
            self.operator.last_comment()
        )))
    }

    /// Runs the second part of an accepted step, from its start if it is interrupted.
    async fn complete(&mut self, action: &Action, response: Response) -> anyhow::Result<Outcome> {
        self.operator.model.apply(action, &response)?;
        self.operator.model.expect_replication(action.cluster);
        self.operator.model.discard_shares(action);
        // A second operator may have changed the members, so only `confirm` can open them.
        if action.step.is_one_command() {
            return Ok(Outcome::Accepted(response));
        }
        for attempt in 1.. {
            let (outcome, writes) = self
                .amid_writes(None, self.operator.finish(action, &response))
                .await;
            self.doubtful_writes.extend(writes);
            match outcome {
                Ok(()) => break,
                Err(error) if is_verdict(&error) => return Err(error),
                Err(error) if attempt == ATTEMPTS => {
                    return super::fail_procedure(Refused(format!("{error:#}")))
                        .map(|()| Outcome::Refused);
                }
                Err(error) => self.operator.note(format!("# interrupted: {error:#}")),
            }
            sleep(SETTLING * attempt as u32).await;
            // The manual says so for an `init` whose response is lost.
            if matches!(action.step, Step::Init | Step::Rebuild) {
                self.operator.clear(action.cluster)?;
                self.doubtful_writes.retain(|it| it.0 != action.cluster);
            }
        }
        Ok(Outcome::Accepted(response))
    }

    fn classify(&self, outcome: anyhow::Result<Response>) -> anyhow::Result<Outcome> {
        Ok(match outcome {
            Ok(response) => Outcome::Accepted(response),
            Err(error) if is_verdict(&error) => return Err(error),
            Err(error) if error.is::<Refused>() => {
                self.operator.note(format!("# refused: {error}"));
                Outcome::Refused
            }
            Err(error) => {
                self.operator.note(format!("# unknown outcome: {error:#}"));
                Outcome::Unknown(self.operator.doubt.borrow().forecast.clone())
            }
        })
    }

    /// Restarts and unseals what it can, until the clusters of the step have an active node.
    async fn revive(&self, action: &Action, outcome: Outcome) -> anyhow::Result<Outcome> {
        // Its survivor must stay down.
        let clusters = [action.cluster, action.other()]
            .into_iter()
            .filter(|_| action.step != Step::Recover);
        for at in clusters.filter(|&at| self.operator.cluster(at).has_quorum()) {
            let attempt = async || {
                let opened = self.operator.try_open(at).await;
                self.operator.find_active(at).await.and(opened)
            };
            // The checks judge a cluster that stays down.
            let _ = Invariant::Recovery.within(3 * SETTLING, "", attempt).await;
        }
        sleep(SETTLING / 10).await;
        Ok(outcome)
    }

    /// Makes the model that of `before` after `history`.
    fn assume(
        &mut self,
        before: &Model,
        history: &[Taken],
        writes: &[(usize, u64)],
        faults: &[Fault],
    ) {
        self.operator.note(format!(
            "# checking the clusters after {}",
            describe(history)
        ));
        let (model, mut writes) = (&mut self.operator.model, writes.to_vec());
        model.clone_from(before);
        for (number, action, response) in history {
            model.now = *number;
            // The step that really ran has been judged when it was accepted.
            let _ = model.apply(action, response);
            model.discard_shares(action);
            self.backups.excuse(model, action);
            writes.retain(|it| it.0 != action.cluster || !DISCARDING.contains(&action.step));
        }
        let has_companion = faults.iter().any(|it| it.companion().is_some());
        model.now = before.now + u32::from(has_companion);
        (0..model.clusters.len()).for_each(|at| model.expect_replication(at));
        if faults.iter().any(|it| it.kind() == Some(Kind::JumpClock)) {
            (0..model.clusters.len()).for_each(|at| {
                self.backups
                    .excuse(model, &Action::new(Step::JumpClock, at))
            });
        }
        self.acknowledge(writes);
    }

    async fn confirm(&mut self, at: usize, history: &[Taken]) -> anyhow::Result<()> {
        // The nodes may need the stanza of the restored seal.
        for (_, action, _) in history.iter().filter(|it| it.2.seals) {
            self.operator
                .hosts(action.cluster, State::Up)
                .for_each(|host| self.operator.kill(host));
        }
        for at in 0..self.model().clusters.len() {
            self.operator.open(at).await?;
            self.operator.discard_removed(at).await?;
        }
        for (_, action, _) in history.iter().filter(|it| it.1.step == Step::ForceRestore) {
            self.operator.migrate_restored_seal(action.cluster).await?;
        }
        self.operator.await_voters(at).await?;
        self.check().await?;
        self.operator.end_doubt(at)
    }
}

/// Whether `error` ends the walk. A check whose own client hung up has proved nothing.
fn is_verdict(error: &anyhow::Error) -> bool {
    (error.is::<Violation>() || error.is::<Undecided>()) && !error.to_string().contains(HUNG_UP)
}

/// Every order in which the commands may have taken effect, the shortest first.
fn histories(commands: &[(u32, Action, Outcome)]) -> Vec<Vec<Taken>> {
    let mut histories = vec![Vec::new()];
    for (number, action, outcome) in commands {
        let (Outcome::Accepted(response) | Outcome::Unknown(response)) = outcome else {
            continue;
        };
        let mut longer = Vec::new();
        for history in &histories {
            for position in (0..=history.len()).rev() {
                let mut history = history.clone();
                history.insert(position, (*number, action.clone(), response.clone()));
                longer.push(history);
            }
        }
        if matches!(outcome, Outcome::Accepted(_)) {
            histories.clear();
        }
        histories.extend(longer);
    }
    histories
}

fn describe(history: &[Taken]) -> String {
    match Vec::from_iter(history.iter().map(|it| it.1.step.to_string())) {
        steps if steps.is_empty() => "no change".to_owned(),
        steps => steps.join(" and then "),
    }
}
