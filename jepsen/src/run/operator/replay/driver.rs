//! The process that runs one plan under the scheduler.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::super::coverage::{Coverage, Trail};
use super::super::machine::Machine;
use super::super::planner::Planner;
use super::super::step::Action;
use super::super::violation::{Undecided, Violation};
use super::super::walk::Walk;
use super::ha_only;
use super::plan::{self, Plan, WRITER};
use crate::scheduler;

/// The driver reads this file, and writes the other two, in its working directory.
pub const TASK: &str = "task.json";
pub const REPORT: &str = "report.json";
/// The actions so far, for a run that hangs.
pub const PROGRESS: &str = "actions.txt";

const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Task {
    pub plan: String,
    pub server: PathBuf,
    pub old_server: Option<PathBuf>,
    pub is_tracing: bool,
    /// Waits for a debugger before this step.
    pub pause: Option<u32>,
    /// Leaves out the steps that the model does not allow, as shrinking needs.
    pub skips: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Ending {
    #[default]
    Valid,
    /// The model cannot follow the clusters any further.
    Undecided(String),
    Invalid {
        claim: String,
        detail: String,
    },
}

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub ending: Ending,
    /// How many faults met their effect.
    pub fault_count: usize,
    /// The effects of the plan's last step, without its checks.
    pub effect_count: u64,
}

/// Runs `jepsen drive`.
pub fn drive() -> anyhow::Result<()> {
    let task: Task = serde_json::from_slice(&std::fs::read(TASK)?)?;
    let plan: Plan = task.plan.parse()?;
    let mut rng = Rng::with_seed(!plan.seed);
    let mut choose = |values: [u64; 4]| values[rng.usize(..4)];
    let disk = choose([200_000, 1_000_000, 3_000_000, 15_000_000]);
    let (network, stalls) = (
        choose([0, 200_000, 1_000_000, 5_000_000]),
        choose([0, 30, 100, 1000]),
    );
    scheduler::command(format!("tune {disk} {network} {stalls}"));
    if task.is_tracing {
        scheduler::command("trace");
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let machine = Machine::scheduled(task.server.clone(), task.old_server.clone(), TIMEOUT);
        let mut report = Report::default();
        let mut walk = Walk::new(&machine)?;
        let outcome = match plan.is_ha_only {
            true => ha_only::run(&machine, plan.seed).await,
            false => follow(&mut walk, (&plan, &task), &mut report).await,
        };
        report.fault_count = walk.fault_count + usize::from(plan.is_ha_only) * ha_only::FAULT_COUNT;
        report.ending = match outcome.map_err(anyhow::Error::downcast::<Violation>) {
            Ok(()) => Ending::Valid,
            Err(Ok(Violation { claim, detail, .. })) => Ending::Invalid {
                claim: claim.into(),
                detail,
            },
            Err(Err(error)) if error.is::<Undecided>() => Ending::Undecided(error.to_string()),
            Err(Err(error)) => Ending::Invalid {
                claim: "a command fails without a fault".into(),
                detail: format!("{error:#}"),
            },
        };
        if let Ending::Invalid { claim, detail } = &report.ending {
            scheduler::note(&format!("# INVALID: {claim}: {detail}"));
        }
        std::fs::write(REPORT, serde_json::to_vec(&report)?)?;
        // The servers die with this process, and its parent removes their files.
        std::process::exit(0)
    })
}

async fn follow(
    walk: &mut Walk<'_>,
    (plan, task): (&Plan, &Task),
    report: &mut Report,
) -> anyhow::Result<()> {
    walk.has_writer = plan.clients.iter().any(|it| it == WRITER);
    walk.workloads =
        Vec::from_iter(plan.clients.iter().filter(|it| *it != WRITER).cloned()).join(",");
    let (mut rng, mut planner) = (
        Rng::with_seed(plan.seed.rotate_left(32)),
        Planner::new(plan.seed),
    );
    let (mut trail, mut coverage, mut taken) =
        (Trail::default(), Coverage::default(), String::new());
    let length = Some(plan.actions.len())
        .filter(|it| *it != 0)
        .unwrap_or(rng.usize(4..10));
    let mut pause = task.pause;
    for position in 0..length {
        let model = walk.model().clone();
        let action: Action = plan.actions.get(position).cloned().unwrap_or_else(|| {
            let action = planner.next(&model, &trail, &coverage);
            coverage.record(&mut trail, &model, &action, true);
            plan::disturb(action, &model, &mut planner, &mut rng)
        });
        let allowed = model.allows(&action);
        if allowed.is_err() && task.skips {
            continue;
        }
        taken += &format!("{action}\n");
        std::fs::write(PROGRESS, &taken)?;
        allowed.map_err(|unmet| Undecided(format!("the step needs {}", unmet.need)))?;
        if pause.take_if(|it| *it == model.now + 1).is_some() {
            eprintln!(
                "paused before {action}: attach a debugger, and press Enter\n{}",
                walk.processes()
            );
            scheduler::command("pause");
        }
        walk.replay(&[action]).await?;
        report.effect_count = walk.effect_count;
    }
    if let Some(step) = pause {
        bail!(Undecided(format!(
            "the timeline has no step {step} to debug"
        )));
    }
    walk.heal().await
}
