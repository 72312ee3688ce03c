//! `jepsen` injects faults into clusters of real server processes and checks what their
//! clients saw (see [`run`]). It also drives the simulator, the mutants and the benchmarks.
//!
//! Exit codes: 0 the property held; 1 it was violated; 2 undecided (`run`, `check`);
//! 3 too little of what was to be seen was seen (`run`, `sim`, `model`);
//! 4 a seed was undecided (`sim`);
//! 255 the harness itself could not do its work, which is not a verdict.

mod bench;
mod check;
mod client;
mod directory;
mod dr_bench;
mod load;
mod loop_disk;
mod model;
mod mutants;
mod process;
mod run;
mod scenario;
mod scheduler;
mod sim;
mod statistics;
mod storage;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

/// What an experiment says about the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The property held.
    Valid,
    /// The property was violated; the report has been printed.
    Invalid,
}

#[derive(Parser)]
#[command(about = "Fault injection, load and checking with real processes")]
enum Command {
    /// Run workloads against a real cluster under faults, and check the history.
    Run(Box<run::Options>),
    /// Run real clusters in virtual time, with faults at any effect, and replay any failure.
    Replay(run::replay::Arguments),
    /// The process that `replay` starts under the scheduler.
    #[command(hide = true)]
    Drive,
    /// Check a stored run again and rewrite its results and report.
    Analyze {
        /// The run's directory.
        directory: std::path::PathBuf,
    },
    /// Check recorded histories for linearizability.
    Check(check::CheckArguments),
    /// Run deterministic cluster simulations, one per seed.
    Sim(sim::SimArguments),
    /// Inject the catalogued bugs and report which test layer detects each.
    Mutants(mutants::MutantsArguments),
    /// Tests every mutation of the Raft core that cargo-mutants generates.
    CargoMutants(mutants::generated::GeneratedArguments),
    /// Model-check a small cluster running the production raft core.
    Model(model::ModelArguments),
    #[command(flatten)]
    Preset(run::Preset),
    #[command(flatten)]
    Experiment(Experiment),
}

#[derive(Subcommand)]
enum Experiment {
    /// Write from many clients, then read everything back through every node.
    Load(load::LoadArguments),
    /// Check that wiped, removed, copied and restored data directories are rejected
    /// with a reason and a remedy.
    Identities(scenario::identities::IdentitiesArguments),
    /// Join nodes during a partition, while they are isolated, and while the leader is
    /// killed. Requires root.
    Joins(scenario::joins::JoinsArguments),
    /// Measure the memory overhead of restoring and saving a large snapshot archive.
    Archive(scenario::archive::ArchiveArguments),
    /// Compare Holdfast with OpenBao: throughput, latency, recovery time and memory.
    Bench(bench::BenchArguments),
    /// Measure DR replication: lag, CPU cost on the primary, and promotion time.
    DrBench(dr_bench::Arguments),
    /// Compare the WAL with the raw device, raft-engine and okaywal, and measure the
    /// cost of a large state.
    Storage(storage::StorageArguments),
}

impl Experiment {
    async fn run(self) -> anyhow::Result<Verdict> {
        match self {
            Experiment::Load(arguments) => load::run(arguments).await,
            Experiment::Identities(arguments) => scenario::identities::run(arguments).await,
            Experiment::Joins(arguments) => scenario::joins::run(arguments).await,
            Experiment::Archive(arguments) => scenario::archive::run(arguments).await,
            Experiment::Bench(arguments) => bench::run(arguments).await,
            Experiment::DrBench(arguments) => dr_bench::run(arguments).await,
            Experiment::Storage(arguments) => storage::run(&arguments),
        }
    }
}

fn main() -> ExitCode {
    match parse() {
        Command::Replay(arguments) => run::exit_code(run::replay::run(arguments)),
        Command::Drive => run::exit_code(run::replay::drive().map(|()| Default::default())),
        command => in_real_time(command),
    }
}

#[tokio::main]
async fn in_real_time(command: Command) -> ExitCode {
    let experiment = match command {
        Command::Replay(_) | Command::Drive => unreachable!("they have no such runtime"),
        Command::Run(options) => return run::exit_code(run::run(*options).await),
        Command::Analyze { directory } => return run::exit_code(run::analyze(&directory)),
        Command::Preset(preset) => return run::exit_code(preset.run().await),
        Command::Check(arguments) => return check::run(&arguments),
        Command::Sim(arguments) => return sim::run(&arguments),
        Command::Mutants(arguments) => return mutants::run(&arguments),
        Command::CargoMutants(arguments) => return mutants::generated::run(&arguments),
        Command::Model(arguments) => return model::run(&arguments),
        Command::Experiment(experiment) => experiment,
    };
    // Dropping the experiment ends its processes and removes its files, so an
    // interrupted run leaves nothing behind.
    let outcome = tokio::select! {
        outcome = experiment.run() => outcome,
        () = interrupted() => Err(anyhow::anyhow!("interrupted")),
    };
    match outcome {
        Ok(Verdict::Valid) => ExitCode::SUCCESS,
        Ok(Verdict::Invalid) => ExitCode::from(1),
        Err(error) => {
            eprintln!("harness: {error:#}");
            ExitCode::from(255)
        }
    }
}

/// Clap exits with 2 on a usage error, which `run` and `analyze` reserve for a verdict.
fn parse() -> Command {
    Command::try_parse().unwrap_or_else(|error| {
        let subcommand = std::env::args_os().nth(1).unwrap_or_default();
        if error.use_stderr()
            && ["run", "replay", "analyze"]
                .iter()
                .any(|it| subcommand == *it)
        {
            let _ = error.print();
            std::process::exit(255);
        }
        error.exit()
    })
}

async fn interrupted() {
    let mut terminate =
        signal(SignalKind::terminate()).expect("installing a signal handler cannot fail here");
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}
