//! Everything that decides a run, as text that a person can edit.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use fastrand::Rng;

use super::super::fault::{Fault, Kind, Target, What};
use super::super::model::Model;
use super::super::planner::Planner;
use super::super::step::{self, Action, Step};

/// One client that writes through every node in turn. The others are workloads of `jepsen run`.
pub const WRITER: &str = "writer";
const WORKLOADS: [&str; 6] = [
    "register",
    "cas-kv2",
    "token-trees",
    "limited-writes",
    "watch",
    "tokens",
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Chooses the schedule, the latencies and every key.
    pub seed: u64,
    pub clients: Vec<String>,
    /// Without any, the seed chooses them too.
    pub actions: Vec<Action>,
    /// Runs `ha_only` instead of any actions.
    pub is_ha_only: bool,
}

impl Plan {
    pub fn of_seed(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let workloads = WORKLOADS.into_iter().filter(|_| rng.u8(..4) == 0);
        let clients = [WRITER]
            .into_iter()
            .chain(workloads)
            .map(str::to_owned)
            .collect();
        Self {
            seed,
            clients,
            ..Self::default()
        }
    }
}

/// Adds faults to about half of the actions.
pub fn disturb(mut action: Action, model: &Model, planner: &mut Planner, rng: &mut Rng) -> Action {
    action.uses_standby = rng.bool();
    // Release 0.3.0 has known faults in these.
    let is_excluded =
        model.clusters[action.cluster].is_mixed && matches!(action.step, Step::Rekey | Step::Mount);
    for position in 0..[0, 0, 0, 1, 1, 1, 2, 2][rng.usize(..8)] * usize::from(!is_excluded) {
        // Short commands have a dozen effects, and long ones a thousand.
        let bits = [3, 4, 4, 5, 5, 6, 7, 9][rng.usize(..8)];
        let effect = 1 + rng.u64(..1 << bits);
        let companion =
            (position == 0 && rng.u8(..5) == 0).then(|| planner.companion(model, &action));
        let kinds = Kind::value_variants()
            .iter()
            .chain(&[Kind::Kill, Kind::Kill, Kind::Term]);
        let kind = *rng.choice(Vec::from_iter(kinds)).unwrap_or(&Kind::Kill);
        let target = match kind {
            Kind::Stall | Kind::HangUp | Kind::Reset => Target::It,
            _ => *rng.choice(Target::value_variants()).unwrap_or(&Target::It),
        };
        action.faults.push(match companion.flatten() {
            Some(other) => Fault {
                what: What::Also(other.into()),
                effect,
            },
            None => Fault::new(kind, target, effect, [0, 1, 1, 3, 3, 8, 20][rng.usize(..7)]),
        });
        if model.allows(&action).is_err() {
            action.faults.pop();
        }
    }
    action
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "seed {}", self.seed)?;
        if self.is_ha_only {
            writeln!(formatter, "mode ha-only")?;
        }
        if !self.clients.is_empty() {
            writeln!(formatter, "clients {}", self.clients.join(" "))?;
        }
        self.actions
            .iter()
            .try_for_each(|action| writeln!(formatter, "{action}"))
    }
}

impl FromStr for Plan {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut plan = Self::default();
        for (number, line) in text.lines().enumerate() {
            let (line, place) = (line.split('#').next().unwrap_or_default(), || {
                format!("line {}", number + 1)
            });
            match line.trim().split_once(' ') {
                Some(("seed", seed)) => plan.seed = seed.trim().parse().with_context(place)?,
                Some(("mode", "ha-only")) => plan.is_ha_only = true,
                Some(("clients", names)) => {
                    plan.clients = names.split_whitespace().map(str::to_owned).collect();
                    let is_known = |it: &String| it == WRITER || WORKLOADS.contains(&it.as_str());
                    let known = WORKLOADS.join(", ");
                    ensure!(
                        plan.clients.iter().all(is_known),
                        "{}: the clients are {WRITER}, {known}",
                        place()
                    );
                }
                _ => plan.actions.extend(step::parse(line).with_context(place)?),
            }
        }
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_reads_what_it_prints() {
        let text = "seed 7 # any\nclients writer watch\n\ninit A; rekey A verify +standby ! kill at 3 ! also rotate-key A at 9";
        let plan: Plan = text.parse().unwrap();
        let last =
            "rekey A verify 1-of-1 +standby ! kill it at 3 for 1s ! also rotate-key A at 9\n";
        assert!(plan.to_string().ends_with(last), "{plan}");
        assert_eq!(plan.to_string().parse::<Plan>().unwrap(), plan);
        for text in [
            "seed x",
            "clients writter",
            "init A ! kill",
            "init A ! kill at 0",
            "init A ! boil it at 3",
        ] {
            assert!(text.parse::<Plan>().is_err(), "{text}");
        }
    }
}
