//! `jepsen`: drives real server processes as a black box, on loopback only,
//! breaks them, and checks that nothing acknowledged was lost; and judges
//! recorded histories; and simulates whole clusters from seeds.
//!
//! Exit codes: 0 the property held; 1 it was violated; 2 undecided (`check`);
//! 3 too little of what was to be seen was seen (`sim`, `model`);
//! 4 a seed was undecided (`sim`);
//! 255 the harness itself could not do its work, which is not a verdict.

mod api;
mod bench;
mod check;
mod client;
mod cluster;
mod ledger;
mod load;
mod loop_disk;
mod model;
mod mutants;
mod network;
mod process;
mod scenario;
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
    Experiment(Experiment),
}

#[derive(Subcommand)]
enum Experiment {
    /// Write from many clients, then read everything back through every node.
    Load(load::LoadArguments),
    /// Repeatedly kill the leader under load. Measure failover time and check that no
    /// acknowledged write is lost.
    KillLeader(scenario::kill_leader::KillLeaderArguments),
    /// Kill all nodes at once under load, then restart and unseal them. Check that no
    /// acknowledged write is lost.
    KillAll(scenario::kill_all::KillAllArguments),
    /// Repeatedly freeze or fill the leader's file system and measure failover time.
    /// Requires root.
    StallDisk(scenario::stall_disk::StallDiskArguments),
    /// Measure recovery of five nodes from a bridge partition and from a leader that
    /// can send but not receive. Requires root.
    Bridge(scenario::bridge::BridgeArguments),
    /// Check that wiped, removed, copied and restored data directories are rejected
    /// with a reason and a remedy.
    Identities(scenario::identities::IdentitiesArguments),
    /// Join nodes during a partition, while they are isolated, and while the leader is
    /// killed. Requires root.
    Joins(scenario::joins::JoinsArguments),
    /// Flip bits in each file type of a stopped follower. Check that it repairs itself
    /// or refuses to run, and never serves corrupt data.
    BitFlips(scenario::bit_flips::BitFlipsArguments),
    /// Repeatedly simulate power loss on all nodes at once. Check that no acknowledged
    /// write is lost. Requires root.
    PowerCut(scenario::power_cut::PowerCutArguments),
    /// Check that a follower that missed several compactions catches up from a snapshot
    /// and serves requests.
    Lag(scenario::lag::LagArguments),
    /// Measure the memory overhead of restoring and saving a large snapshot archive.
    Archive(scenario::archive::ArchiveArguments),
    /// Compare Holdfast with OpenBao: throughput, latency, recovery time and memory.
    Bench(bench::BenchArguments),
    /// Compare the WAL with the raw device, raft-engine and okaywal, and measure the
    /// cost of a large state.
    Storage(storage::StorageArguments),
}

impl Experiment {
    async fn run(self) -> anyhow::Result<Verdict> {
        match self {
            Experiment::Load(arguments) => load::run(arguments).await,
            Experiment::KillLeader(arguments) => scenario::kill_leader::run(arguments).await,
            Experiment::KillAll(arguments) => scenario::kill_all::run(arguments).await,
            Experiment::StallDisk(arguments) => scenario::stall_disk::run(arguments).await,
            Experiment::Bridge(arguments) => scenario::bridge::run(arguments).await,
            Experiment::Identities(arguments) => scenario::identities::run(arguments).await,
            Experiment::Joins(arguments) => scenario::joins::run(arguments).await,
            Experiment::BitFlips(arguments) => scenario::bit_flips::run(arguments).await,
            Experiment::PowerCut(arguments) => scenario::power_cut::run(arguments).await,
            Experiment::Lag(arguments) => scenario::lag::run(arguments).await,
            Experiment::Archive(arguments) => scenario::archive::run(arguments).await,
            Experiment::Bench(arguments) => bench::run(arguments).await,
            Experiment::Storage(arguments) => storage::run(&arguments),
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let experiment = match Command::parse() {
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

async fn interrupted() {
    let mut terminate =
        signal(SignalKind::terminate()).expect("installing a signal handler cannot fail here");
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}
