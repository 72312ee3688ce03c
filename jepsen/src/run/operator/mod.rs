//! The `operator` workload: random walks through the runbooks, on up to three real clusters.
//!
//! ```text
//! coverage ──► planner ── action ──► walk ──► runbook ──► machine
//!                 ▲                   │  └──► checks ───────┘
//!                 └────── model ◄─────┘         └──► finding ──► shrink
//! ```
//!
//! Its checks steer the walk, so it records no history for `jepsen analyze`.

mod checks;
mod clients;
mod coverage;
mod fault;
mod finding;
mod machine;
mod model;
mod moment;
mod planner;
pub mod replay;
mod report;
mod runbook;
mod shrink;
mod step;
mod violation;
mod walk;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use jepsen::store::Verdict;

use super::Options;
use super::testbed::{LIVENESS_LIMIT, Server};
use coverage::{Coverage, Trail};
use finding::{Finding, Kind};
use machine::Machine;
use planner::Planner;
use violation::Violation;
use walk::Walk;

/// Arguments of `jepsen run --workload operator`.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Options of --workload operator, which runs alone")]
pub struct Arguments {
    /// Walks that run at once, or start-ups of --workload self-init.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..))]
    pub(super) jobs: u8,
    /// Steps in each walk, before it heals the clusters.
    #[arg(long, default_value_t = 40)]
    steps: usize,
    /// Continue after a violation, and report one of each kind.
    #[arg(long)]
    keep_going: bool,
    /// Report failing walks as they ran.
    #[arg(long)]
    no_shrink: bool,
    /// Run one sequence, such as 'init A static; save A; rekey A; restore A'.
    #[arg(long, value_name = "STEPS")]
    replay: Option<String>,
    /// Shrink the replayed sequence if it fails.
    #[arg(long, requires = "replay", conflicts_with = "no_shrink")]
    shrink: bool,
    /// How long a cluster may take for what it must eventually do.
    #[arg(long, default_value_t = LIVENESS_LIMIT.as_secs(), value_name = "SECONDS")]
    liveness_timeout: u64,
}

/// Runs a campaign, or replays one sequence.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    ensure!(
        options.workload == ["operator"],
        "the operator workload runs alone"
    );
    let server = Server::identify(options.server.as_deref())?;
    ensure!(server.is_holdfast(), "the operator workload needs Holdfast");
    let sequence = options
        .operator
        .replay
        .as_deref()
        .map(step::parse)
        .transpose()?;
    let store = super::create_store(&options)?;
    eprintln!("{}; seed {}", server.version, options.seed);
    let work = async {
        let timeout = Duration::from_secs(options.operator.liveness_timeout);
        let machine = Machine::probe(server.program, timeout, options.keep).await;
        match sequence {
            Some(actions) => replay(&options, &machine, &actions, &store).await,
            None => Campaign::new(&options, &machine, &store).run().await,
        }
    };
    let verdict = tokio::select! {
        biased;
        () = crate::interrupted() => Err(anyhow!("interrupted; see {}", store.display())),
        verdict = work => verdict,
    }?;
    println!("{verdict:?}: {}", store.display());
    Ok(verdict)
}

async fn replay(
    options: &Options,
    machine: &Machine,
    actions: &[step::Action],
    store: &Path,
) -> anyhow::Result<Verdict> {
    let mut walk = Walk::new(machine)?;
    let mut outcome = walk.replay(actions).await;
    if outcome.is_ok() {
        outcome = walk.heal().await;
    }
    println!("{}", walk.transcript());
    walk.save_logs(store)?;
    let Err(error) = outcome else {
        return Ok(Verdict::Valid);
    };
    let mut finding = Finding::new(error.downcast()?, &walk, options.seed, store)?;
    drop(walk);
    if options.operator.shrink {
        finding.shrink(machine).await;
    }
    finding.print();
    Ok(Verdict::Invalid)
}

struct Campaign<'a> {
    options: &'a Options,
    machine: &'a Machine,
    store: &'a Path,
    start: Instant,
    seeds: RefCell<fastrand::Rng>,
    coverage: RefCell<Coverage>,
    findings: RefCell<BTreeMap<Kind, Finding>>,
    walk_count: Cell<usize>,
    /// Walks that ended early, because the outcome of a command was unknown.
    undecided_count: Cell<usize>,
}

impl<'a> Campaign<'a> {
    fn new(options: &'a Options, machine: &'a Machine, store: &'a Path) -> Self {
        Self {
            options,
            machine,
            store,
            start: Instant::now(),
            seeds: RefCell::new(fastrand::Rng::with_seed(options.seed)),
            coverage: RefCell::default(),
            findings: RefCell::default(),
            walk_count: Cell::new(0),
            undecided_count: Cell::new(0),
        }
    }

    async fn run(self) -> anyhow::Result<Verdict> {
        let arguments = &self.options.operator;
        try_join_all((0..arguments.jobs).map(|_| self.work())).await?;
        let is_complete =
            report::coverage(&self.coverage.borrow(), &self.machine.model(), self.store)?;
        let (walks, undecided) = (self.walk_count.get(), self.undecided_count.get());
        let findings = self.findings.take();
        println!(
            "{walks} walks, {undecided} undecided; {} kinds of violation",
            findings.len()
        );
        let verdict = match () {
            () if !findings.is_empty() => Verdict::Invalid,
            () if !is_complete => Verdict::Insufficient,
            () if walks < 10 * undecided => Verdict::Unknown,
            () => Verdict::Valid,
        };
        let present = async |mut finding: Finding| {
            if !arguments.no_shrink {
                finding.shrink(self.machine).await;
            }
            finding.print();
        };
        let findings = stream::iter(findings.into_values());
        findings
            .for_each_concurrent(usize::from(arguments.jobs), present)
            .await;
        if verdict == Verdict::Insufficient {
            println!("raise --time-limit to cover the missing pairs");
        }
        Ok(verdict)
    }

    fn is_over(&self) -> bool {
        let has_failed = !self.findings.borrow().is_empty() && !self.options.operator.keep_going;
        has_failed || u64::from(self.options.time_limit) <= self.start.elapsed().as_secs()
    }

    async fn work(&self) -> anyhow::Result<()> {
        while !self.is_over() {
            let seed = self.seeds.borrow_mut().u32(..).into();
            let mut walk = Walk::new(self.machine)?;
            let outcome = self.explore(&mut walk, seed).await;
            self.walk_count.set(self.walk_count.get() + 1);
            let (seconds, pairs) = (
                self.start.elapsed().as_secs(),
                self.coverage.borrow().ordered.len(),
            );
            let last = walk
                .actions
                .last()
                .map(ToString::to_string)
                .unwrap_or_default();
            let ending = match &outcome {
                Ok(()) => "valid".to_owned(),
                Err(error) => format!("{last}: {error:#}"),
            };
            eprintln!(
                "{seconds:>5} s  {pairs} pairs; walk {seed}, {} steps, {ending}",
                walk.actions.len()
            );
            match outcome.map_err(anyhow::Error::downcast::<Violation>) {
                Ok(()) => {}
                Err(Ok(violation)) => {
                    self.collect(Finding::new(violation, &walk, seed, self.store)?)
                }
                Err(Err(_)) => self.undecided_count.set(self.undecided_count.get() + 1),
            }
        }
        Ok(())
    }

    async fn explore(&self, walk: &mut Walk<'_>, seed: u64) -> anyhow::Result<()> {
        let (mut planner, mut trail) = (Planner::new(seed), Trail::default());
        while walk.actions.len() < self.options.operator.steps && !self.is_over() {
            let before = walk.model().clone();
            let action = planner.next(&before, &trail, &self.coverage.borrow());
            let outcome = walk.take(&action).await;
            let has_failed = outcome.as_ref().is_err_and(|it| it.is::<Violation>());
            let mut coverage = self.coverage.borrow_mut();
            coverage.record(
                &mut trail,
                &before,
                &action,
                has_failed || matches!(outcome, Ok(None)),
            );
            coverage.record_verdict(&action, has_failed);
            if outcome?.is_some() {
                planner.give_up();
            }
        }
        walk.heal().await
    }

    /// Keeps the shortest walk of each kind.
    fn collect(&self, mut finding: Finding) {
        let mut findings = self.findings.borrow_mut();
        if let Some(mut known) = findings.remove(&finding.kind()) {
            if known.actions.len() <= finding.actions.len() {
                std::mem::swap(&mut known, &mut finding);
            }
            finding.count += known.count;
        }
        findings.insert(finding.kind(), finding);
    }
}
