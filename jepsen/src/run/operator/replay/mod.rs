//! `jepsen replay`: walks of the operator workload, with faults at any effect, in virtual time.
//!
//! ```text
//! campaign ── plan ──► launch ──► scheduler [ driver ──► walk ──► servers ]
//!     ▲                  │ watchdog
//!     └──── report ◄─────┘
//! ```

mod driver;
mod ha_only;
mod launch;
mod plan;
mod sweep;

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context, ensure};
use futures_util::FutureExt;
use jepsen::store::Verdict;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::shrink::shrink;
use super::step::Step;
use crate::run::recorder::lock;
use crate::run::testbed::Server;
pub use driver::drive;
use driver::{Ending, Task};
use launch::Run;
use plan::Plan;

/// A smaller plan has another schedule, so it may need another seed to fail.
const SHRINKING_SEEDS: u64 = 3;

/// Arguments of `jepsen replay`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("runs").required(true).multiple(true))]
pub struct Arguments {
    /// Files with plans to run.
    #[arg(group = "runs")]
    plans: Vec<PathBuf>,
    /// Run the plan that each of these seeds chooses, as in 0..100. With files, run those under each seed.
    #[arg(long, group = "runs", value_name = "A..B", value_parser = seeds)]
    seeds: Option<Range<u64>>,
    /// With --seeds, run HA-only clusters over a stand-in for PostgreSQL instead of the operator's steps.
    #[arg(long, requires = "seeds", conflicts_with_all = ["plans", "sweep"])]
    ha_only: bool,
    /// Interrupt the last step of each plan at every effect. Default: the plans in jepsen/plans/sweep.txt.
    #[arg(long, group = "runs")]
    sweep: bool,
    /// Server executable. Default: `holdfast` beside this program.
    #[arg(long, value_name = "BINARY")]
    server: Option<PathBuf>,
    /// Release 0.3.0, for mixed clusters.
    #[arg(long, value_name = "BINARY")]
    old_server: Option<PathBuf>,
    /// Run each plan twice, and compare the hashes.
    #[arg(long)]
    twice: bool,
    /// Continue after a violation, and report one of each kind.
    #[arg(long)]
    keep_going: bool,
    /// Report failing plans as they ran.
    #[arg(long)]
    no_shrink: bool,
    /// Add every effect to the timeline, and store that even for a valid run.
    #[arg(long)]
    trace: bool,
    /// Wait for a debugger before the step with this number in the timeline, and turn off the watchdog.
    #[arg(long, value_name = "STEP", requires = "plans")]
    debug: Option<u32>,
    /// Runs at once. Default: one for each CPU.
    #[arg(long)]
    jobs: Option<usize>,
    /// Directory for the plans and timelines of failures.
    #[arg(long, default_value = "target/replay", value_name = "DIR")]
    store: PathBuf,
}

fn seeds(text: &str) -> anyhow::Result<Range<u64>> {
    let (first, end) = text.split_once("..").context("expected A..B")?;
    let seeds: Range<u64> = first.parse()?..end.parse()?;
    ensure!(!seeds.is_empty(), "A..B excludes B, so this names no seed");
    Ok(seeds)
}

/// Violations of one kind fail the same check after the same step.
type Kind = (String, Option<Step>);

#[derive(Default)]
struct Tally {
    runs: usize,
    undecided: usize,
    faults: usize,
    /// The first plan of each kind, and how many there were.
    failures: BTreeMap<Kind, (Plan, usize)>,
}

struct Campaign {
    arguments: Arguments,
    task: Task,
    tally: Mutex<Tally>,
}

/// Runs `jepsen replay`.
pub fn run(arguments: Arguments) -> anyhow::Result<Verdict> {
    let program = |path: Option<&Path>| anyhow::Ok(Server::identify(path)?.program.canonicalize()?);
    let task = Task {
        plan: String::new(),
        server: program(arguments.server.as_deref())?,
        old_server: arguments
            .old_server
            .as_deref()
            .map(|it| program(Some(it)))
            .transpose()?,
        is_tracing: arguments.trace,
        pause: arguments.debug,
        skips: false,
    };
    let (campaign, start) = (
        Campaign {
            arguments,
            task,
            tally: Mutex::default(),
        },
        Instant::now(),
    );
    let plans = campaign.plans()?;
    campaign.in_parallel(plans.into_iter(), |plan| campaign.examine(&plan))?;
    let tally = std::mem::take(&mut *lock(&campaign.tally));
    let (runs, undecided, faults, seconds) = (
        tally.runs,
        tally.undecided,
        tally.faults,
        start.elapsed().as_secs(),
    );
    println!(
        "{runs} runs with {faults} faults in {seconds} s: {undecided} undecided, {} kinds of violation",
        tally.failures.len()
    );
    let verdict = match () {
        () if !tally.failures.is_empty() => Verdict::Invalid,
        () if runs < 10 * undecided => Verdict::Unknown,
        () => Verdict::Valid,
    };
    campaign.in_parallel(tally.failures.into_iter(), |((claim, _), (plan, count))| {
        campaign.present(&claim, plan, count)
    })?;
    Ok(verdict)
}

impl Campaign {
    fn plans(&self) -> anyhow::Result<Vec<Plan>> {
        let Arguments {
            plans: files,
            seeds,
            sweep,
            ..
        } = &self.arguments;
        let read = |path: &PathBuf| {
            let plan = fs::read_to_string(path)
                .map_err(anyhow::Error::from)
                .and_then(|it| it.parse::<Plan>())
                .and_then(|it| {
                    (it.is_ha_only || !it.actions.is_empty())
                        .then_some(it)
                        .context("it has no step")
                });
            plan.with_context(|| format!("read {}", path.display()))
        };
        let mut plans = files.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        if *sweep && plans.is_empty() {
            let listed = sweep::COMMANDS
                .lines()
                .map(str::parse::<Plan>)
                .collect::<Result<Vec<_>, _>>()?;
            let listed = listed.into_iter().filter(|it| !it.actions.is_empty());
            plans.extend(listed.zip(1..).map(|(plan, seed)| Plan { seed, ..plan }));
        }
        match seeds.clone() {
            Some(seeds) if self.arguments.ha_only => {
                plans.extend(seeds.map(|seed| Plan {
                    seed,
                    is_ha_only: true,
                    ..Plan::default()
                }));
            }
            Some(seeds) if plans.is_empty() => plans.extend(seeds.map(Plan::of_seed)),
            Some(seeds) => {
                plans = seeds
                    .flat_map(|seed| plans.iter().map(move |it| Plan { seed, ..it.clone() }))
                    .collect()
            }
            None => {}
        }
        Ok(plans)
    }

    /// Each job keeps to one CPU, because only one thread of a run is ever runnable.
    fn in_parallel<T>(
        &self,
        items: impl Iterator<Item = T> + Send,
        work: impl Fn(T) -> anyhow::Result<()> + Sync,
    ) -> anyhow::Result<()> {
        let (allowed, items) = (sched_getaffinity(None)?, Mutex::new(items));
        let cpus = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|it| allowed.is_set(*it)));
        let job = |position: usize| {
            let (claim, mut own) = (launch::claim_cpu(&cpus)?, CpuSet::new());
            own.set(
                claim
                    .as_ref()
                    .map_or(cpus[position % cpus.len()], |it| it.0),
            );
            sched_setaffinity(None, &own)?;
            std::iter::from_fn(|| lock(&items).next()).try_for_each(&work)
        };
        std::thread::scope(|scope| {
            let positions = 0..self.arguments.jobs.unwrap_or(cpus.len()).max(1);
            let jobs = Vec::from_iter(positions.map(|it| scope.spawn(move || job(it))));
            jobs.into_iter()
                .try_for_each(|it| it.join().expect("a job does not panic"))
        })
    }

    fn examine(&self, plan: &Plan) -> anyhow::Result<()> {
        if !self.arguments.sweep {
            return self.record(plan).map(drop);
        }
        let effect_count = self.record(&sweep::baseline(plan))?;
        eprintln!(
            "{effect_count} effects: {}",
            super::step::print(&plan.actions)
        );
        sweep::variants(plan, effect_count).try_for_each(|it| self.record(&it).map(drop))
    }

    /// Runs a plan and counts its outcome. Returns the effects of its last step.
    fn record(&self, plan: &Plan) -> anyhow::Result<u64> {
        if !self.arguments.keep_going && !lock(&self.tally).failures.is_empty() {
            return Ok(0);
        }
        let mut run = Run::execute(plan, &self.task)?;
        if self.arguments.twice {
            // The second run reads the plan that the first has chosen, as a person's replay does.
            let (chosen, hash) = (run.plan.clone(), run.hash);
            drop(run);
            run = Run::execute(&chosen, &self.task)?;
            ensure!(
                hash == run.hash,
                "two runs of this plan differ; see docs/replay.md\n{chosen}"
            );
        }
        if self.arguments.trace {
            println!(
                "timeline: {}",
                self.save(&run)?.with_extension("timeline").display()
            );
        }
        let (mut tally, seed, last) = (lock(&self.tally), plan.seed, run.plan.actions.last());
        let step = last.map(ToString::to_string).unwrap_or_default();
        (tally.runs, tally.faults) = (tally.runs + 1, tally.faults + run.report.fault_count);
        match &run.report.ending {
            Ending::Valid if self.arguments.sweep => {}
            Ending::Valid if plan.is_ha_only => {
                eprintln!("seed {seed}: valid, hash {:016x}", run.hash)
            }
            Ending::Valid => {
                let planned: usize = run.plan.actions.iter().map(|it| it.faults.len()).sum();
                let (reached, hash) = (run.report.fault_count, run.hash);
                eprintln!(
                    "seed {seed}: valid, {reached} of {planned} faults reached, hash {hash:016x}"
                );
            }
            Ending::Undecided(reason) => {
                tally.undecided += 1;
                eprintln!("seed {seed}: undecided at {step}: {reason}");
            }
            Ending::Invalid { claim, detail } => {
                eprintln!("seed {seed}: INVALID at {step}: {claim}: {detail}");
                let kind = (claim.clone(), last.map(|it| it.step));
                tally
                    .failures
                    .entry(kind)
                    .or_insert((run.plan.clone(), 0))
                    .1 += 1;
            }
        }
        Ok(run.report.effect_count)
    }

    /// Shrinks a failing plan, stores it with its timeline, and prints it.
    fn present(&self, claim: &str, mut plan: Plan, count: usize) -> anyhow::Result<()> {
        let (seed, task) = (
            plan.seed,
            Task {
                pause: None,
                skips: true,
                ..self.task.clone()
            },
        );
        let fails = |candidate: Plan| {
            let seeds = (0..SHRINKING_SEEDS).map(|it| candidate.seed.wrapping_add(it));
            let mut runs = seeds.filter_map(|seed| {
                Run::execute(
                    &Plan {
                        seed,
                        ..candidate.clone()
                    },
                    &task,
                )
                .ok()
            });
            let is_same = |run: &Run| matches!(&run.report.ending, Ending::Invalid { claim: it, .. } if it == claim);
            runs.find(is_same).map(|run| run.plan.clone())
        };
        if !self.arguments.no_shrink && !plan.is_ha_only && self.arguments.debug.is_none() {
            eprintln!("shrinking the plan of seed {seed}");
            for name in plan.clients.clone().iter().rev() {
                let clients = plan
                    .clients
                    .iter()
                    .filter(|it| *it != name)
                    .cloned()
                    .collect();
                plan = fails(Plan {
                    clients,
                    ..plan.clone()
                })
                .unwrap_or(plan);
            }
            let shrinking = shrink(plan.actions.clone(), async |actions| {
                plan = fails(Plan {
                    actions,
                    ..plan.clone()
                })?;
                Some(plan.actions.clone())
            });
            shrinking.now_or_never().context("shrinking never waits")?;
        }
        let run = Run::execute(&plan, &task)?;
        let (path, ending) = (self.save(&run)?, &run.report.ending);
        let detail = if let Ending::Invalid { detail, .. } = ending {
            detail
        } else {
            "it did not recur"
        };
        let (text, timeline) = (
            plan.to_string().replace('\n', "\n    "),
            path.with_extension("timeline"),
        );
        println!(
            "\n{claim}: {detail}\n  {count} runs, the first with seed {seed}\n    {text}\n  run it again: {} {}\n  timeline: {}",
            self.command(),
            path.display(),
            timeline.display()
        );
        Ok(())
    }

    /// The command that runs a stored plan on the same servers.
    fn command(&self) -> String {
        let servers = [
            ("server", &self.arguments.server),
            ("old-server", &self.arguments.old_server),
        ];
        let flag = |(name, path): (_, &Option<PathBuf>)| {
            Some(format!(" --{name} {}", path.as_ref()?.display()))
        };
        let program = std::env::args().next().unwrap_or_default();
        format!(
            "{program} replay --no-shrink{}",
            String::from_iter(servers.into_iter().filter_map(flag))
        )
    }

    fn save(&self, run: &Run) -> anyhow::Result<PathBuf> {
        fs::create_dir_all(&self.arguments.store)?;
        let path = self
            .arguments
            .store
            .join(format!("{}-{:08x}.plan", run.plan.seed, run.hash as u32));
        fs::write(&path, run.plan.to_string())?;
        fs::write(path.with_extension("timeline"), run.timeline()?)?;
        Ok(path)
    }
}
