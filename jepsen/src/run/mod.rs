//! `jepsen run`: drives a real cluster under faults and checks what its clients saw.
//!
//! ```text
//! workload ── requests ──► testbed ◄── faults ── nemesis
//!     │                       │ observer            │
//!     └──────────────────► recorder ◄───────────────┘
//!                             │
//!                           store ──► checker ──► results, report
//! ```
//!
//! Checkers see only the store, so `jepsen analyze` reaches the same verdict later.

pub mod checker;
pub mod dr;
mod nemesis;
mod observer;
mod operator;
mod options;
mod preset;
pub mod recorder;
pub mod request;
mod self_init;
pub mod testbed;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow, ensure};
use fastrand::Rng;
use jepsen::store::{Manifest, Op, Recording, Verdict};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use nemesis::Schedule;
pub use operator::replay;
pub use options::Options;
pub use preset::Preset;
use recorder::Recorder;
use testbed::{Equipment, Server, Stuck, Testbed};
use workload::Workloads;

/// Background work. An error in any task ends the run.
type Tasks = JoinSet<anyhow::Result<()>>;

/// Runs `jepsen run`.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    if options.workload.iter().any(|name| name == "operator") {
        return operator::run(options).await;
    }
    if options.workload.iter().any(|name| name == "self-init") {
        return self_init::run(options).await;
    }
    Ok(execute(options).await?.0)
}

/// Runs `jepsen analyze`.
pub fn analyze(directory: &Path) -> anyhow::Result<Verdict> {
    judge(&Recording::load(directory)?, directory)
}

/// The documented exit code for a run's outcome.
pub fn exit_code(outcome: anyhow::Result<Verdict>) -> ExitCode {
    ExitCode::from(match outcome {
        Ok(Verdict::Valid) => 0,
        Ok(Verdict::Invalid) => 1,
        Ok(Verdict::Unknown) => 2,
        Ok(Verdict::Insufficient) => 3,
        Err(error) => {
            eprintln!("harness: {error:#}");
            255
        }
    })
}

async fn execute(options: Options) -> anyhow::Result<(Verdict, Recording)> {
    ensure!(
        0 < options.voters(),
        "--non-voters must be less than --nodes"
    );
    // The first poll installs the signal handlers, before there is anything to clean up.
    let mut interrupted = Box::pin(crate::interrupted());
    ensure!(
        futures_util::FutureExt::now_or_never(&mut interrupted).is_none(),
        "interrupted"
    );

    let server = Server::identify(options.server.as_deref())?;
    if options.workload.iter().any(|name| name == "dr") {
        let (store, recorder) = (
            create_store(&options)?,
            Arc::new(Recorder::new(options.rate)),
        );
        let outcome = dr::run(options, server, &recorder, &store, interrupted).await?;
        return conclude(&recorder, store, outcome);
    }
    let workloads = Workloads::select(&options, &server)?;
    let schedule = Arc::new(Schedule::select(&options, &server)?);
    let store = create_store(&options)?;
    let recorder = Arc::new(Recorder::new(options.rate));
    let mut equipment = Equipment::default();
    workloads.equip(&mut equipment);
    schedule.equip(&mut equipment);
    let bed = Testbed::new("n", options, server, equipment, Arc::clone(&recorder))?;
    let mut run = Run {
        bed,
        workloads,
        schedule,
        services: Tasks::new(),
        clients: Tasks::new(),
        nemeses: Tasks::new(),
    };
    recorder.recording().manifest = run.manifest();

    let outcome = tokio::select! {
        biased;
        () = interrupted => None,
        outcome = run.drive() => Some(outcome),
    };
    run.tear_down(&store).await?;
    conclude(&recorder, store, outcome)
}

/// Stores and judges a run. `outcome` is `None` if it was interrupted.
fn conclude(
    recorder: &Recorder,
    store: PathBuf,
    outcome: Option<anyhow::Result<()>>,
) -> anyhow::Result<(Verdict, Recording)> {
    let mut recording = std::mem::take(&mut *recorder.recording());
    recording.sort();
    recording
        .save(&store)
        .with_context(|| format!("write to {}", store.display()))?;
    let outcome = outcome.ok_or_else(|| anyhow!("interrupted; see {}", store.display()))?;
    let verdict = judge(&recording, &store)?;
    match outcome {
        Err(error) if verdict != Verdict::Invalid => return Err(error),
        // A violation may well be what broke the harness, and must not hide behind it.
        Err(error) => eprintln!("the run ended early: {error:#}"),
        Ok(()) => {}
    }
    Ok((verdict, recording))
}

struct Run {
    bed: Arc<Testbed>,
    workloads: Workloads,
    schedule: Arc<Schedule>,
    /// Observers and the progress line, which run until the end.
    services: Tasks,
    clients: Tasks,
    nemeses: Tasks,
}

impl Run {
    fn manifest(&self) -> Manifest {
        let bed = &self.bed;
        let names: Vec<_> = bed.nodes.iter().map(|node| node.name.clone()).collect();
        Manifest {
            arguments: std::env::args_os()
                .map(|it| it.to_string_lossy().into())
                .collect(),
            seed: bed.options.seed,
            server: bed.server.version.clone(),
            workloads: self.workloads.names(),
            nemeses: self.schedule.names(),
            non_voters: names[bed.options.voters()..].to_vec(),
            nodes: names,
            healed: None,
        }
    }

    async fn drive(&mut self) -> anyhow::Result<()> {
        let Manifest {
            seed,
            server,
            workloads,
            nemeses,
            ..
        } = self.manifest();
        let (workloads, nemeses) = (workloads.join(","), nemeses.join(","));
        eprintln!("{server}; seed {seed}; workloads [{workloads}]; nemeses [{nemeses}]");
        self.bed.form().await.context("form the cluster")?;
        self.workloads.set_up(&self.bed).await?;
        self.bed.converge().await?;
        for node in self.bed.all() {
            self.services
                .spawn(observer::observe(Arc::clone(&self.bed), node));
        }
        self.services.spawn(show_progress(Arc::clone(&self.bed)));
        if self.bed.options.every_mode {
            let recorder = Arc::clone(&self.bed.recorder);
            self.services.spawn(stop_at_violation(recorder));
        }
        let outcome = self.exercise().await;
        if let Some(stuck) = outcome
            .as_ref()
            .err()
            .and_then(|it| it.downcast_ref::<Stuck>())
        {
            self.bed.recorder.incident("cluster", stuck.to_string());
        }
        outcome
    }

    /// Applies load and faults, lets the cluster heal, and reads the final state.
    async fn exercise(&mut self) -> anyhow::Result<()> {
        let Self {
            bed,
            workloads,
            schedule,
            services,
            clients,
            nemeses,
        } = self;
        let mut rng = Rng::with_seed(bed.options.seed);
        let deadline = Instant::now() + Duration::from_secs(bed.options.time_limit.into());
        schedule.start(bed, deadline, &mut rng, nemeses);
        workloads.start(bed, &mut rng, clients);
        let phases = async {
            let faults = async { join(nemeses).await.map(|()| workloads.stop()) };
            tokio::try_join!(faults, join(clients))?;
            bed.converge().await?;
            let now = bed.recorder.now();
            bed.recorder.recording().manifest.healed = Some(now);
            workloads.finish(bed).await
        };
        tokio::select! {
            outcome = phases => outcome,
            outcome = join(services) => outcome,
        }
    }

    /// Dropping a task undoes its fault, and dropping the testbed then removes every
    /// process and mount.
    async fn tear_down(mut self, store: &Path) -> anyhow::Result<()> {
        for tasks in [&mut self.services, &mut self.nemeses, &mut self.clients] {
            tasks.shutdown().await;
        }
        self.bed.collect_logs(store)
    }
}

async fn join(tasks: &mut Tasks) -> anyhow::Result<()> {
    while let Some(outcome) = tasks.join_next().await {
        outcome??;
    }
    Ok(())
}

/// Checks the history as it grows, so that a run of open length reports most bugs before
/// its last fault. Each check costs more than the one before, so there are only a few.
async fn stop_at_violation(recorder: Arc<Recorder>) -> anyhow::Result<()> {
    for seconds in [15, 15, 20, 25, 25, 50, 100] {
        sleep(Duration::from_secs(seconds)).await;
        let recorder = Arc::clone(&recorder);
        let results = spawn_blocking(move || checker::check(&recorder.so_far())).await?;
        let is_invalid = results.verdict == Verdict::Invalid;
        ensure!(!is_invalid, "a checker found a violation");
    }
    Ok(())
}

async fn show_progress(bed: Arc<Testbed>) -> anyhow::Result<()> {
    const PERIOD_SECONDS: usize = 5;
    let mut reported = 0;
    loop {
        sleep(Duration::from_secs(PERIOD_SECONDS as u64)).await;
        let seconds = bed.recorder.now() / 1_000_000;
        let leader = bed.leader().map_or("none", |node| &bed.nodes[node].name);
        let recording = bed.recorder.recording();
        let succeeded = recording.history[reported..].iter().filter(|op| op.is_ok());
        let (rate, faults) = (succeeded.count() / PERIOD_SECONDS, recording.faults.len());
        reported = recording.history.len();
        drop(recording);
        eprintln!(
            "{seconds:>5} s  {reported} operations, {rate} ok/s, {faults} faults, leader {leader}"
        );
    }
}

fn create_store(options: &Options) -> anyhow::Result<PathBuf> {
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_millis();
    let default = format!("target/jepsen/{now}-seed-{}", options.seed);
    let mut store = options.store.clone().unwrap_or(default.into());
    if store.join("run.json").exists() {
        // The earlier run may be the only record of a rare failure.
        store.push(format!("{now}-seed-{}", options.seed));
    }
    fs::create_dir_all(&store).with_context(|| format!("create {}", store.display()))?;
    Ok(store)
}

/// Runs the checkers, stores their results and prints them.
fn judge(recording: &Recording, store: &Path) -> anyhow::Result<Verdict> {
    let results = checker::check(recording);
    for (name, finding) in &results.checkers {
        println!(
            "{:<12} {name}: {}",
            format!("{:?}", finding.verdict),
            finding.summary
        );
        print_witness(&finding.witness);
    }
    let write = |name: &str, text: String| {
        let path = store.join(name);
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    };
    write("results.json", serde_json::to_string_pretty(&results)?)?;
    write("index.html", jepsen::report::render(recording, &results))?;
    println!("{:?}: {}", results.verdict, store.display());
    Ok(results.verdict)
}

/// Prints the operations that prove a violation.
pub fn print_witness(witness: &[Op]) {
    witness
        .iter()
        .for_each(|op| println!("    {}", describe(op)));
}

fn describe(op: &Op) -> String {
    let (start, end) = (op.start as f64 / 1e6, op.end as f64 / 1e6);
    let error = op.error.as_deref().unwrap_or_default();
    let request = format!("{} {} {} {}", op.node, op.f, op.key, op.value);
    format!("{start:.6}..{end:.6} {request}: {:?} {error}", op.outcome)
}
