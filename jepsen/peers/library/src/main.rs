//! Measures Holdfast's Raft node beside openraft and raft-rs, and prints a Markdown table.
//!
//! Each turn starts a new cluster of three processes, which this one controls through pipes.

mod engine;
mod holdfast;
mod open_raft;
mod raft_rs;
mod replica;
mod wire;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum, value_parser};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use replica::{COMMAND, Load, NODES, Request, Site};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measure Holdfast's Raft node beside openraft and raft-rs.
#[derive(Parser)]
struct Flags {
    /// The libraries to measure.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "holdfast,openraft,raft-rs"
    )]
    contenders: Vec<Contender>,
    /// The counts of concurrent proposers.
    #[arg(long, value_delimiter = ',', default_value = "1,64,1024")]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    proposers: Vec<u16>,
    /// The measured time of a turn.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    seconds: u16,
    /// The seconds of load before the measurement.
    #[arg(long, default_value_t = 2)]
    warm_up: u16,
    /// The turns for each row.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    turns: u16,
    /// Where the nodes keep their data. Use a real disk.
    #[arg(long, default_value = "target/library")]
    directory: PathBuf,
    #[arg(long, hide = true)]
    replica: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
enum Contender {
    Holdfast,
    Openraft,
    RaftRs,
}

impl Contender {
    fn name(self) -> &'static str {
        match self {
            Self::Holdfast => "Holdfast",
            Self::Openraft => "openraft",
            Self::RaftRs => "raft-rs",
        }
    }
}

/// Commits per second, then p50, p99 and CPU per commit in microseconds.
type Figures = [f64; 4];

fn main() -> Result<()> {
    let mut flags = Flags::parse();
    if flags.replica {
        return replica::run();
    }
    fs::create_dir_all(&flags.directory).context("failed to create --directory")?;
    let mut rows = BTreeMap::<_, Vec<Figures>>::new();
    for turn in 1..=flags.turns {
        for &proposers in &flags.proposers {
            for &contender in &flags.contenders {
                let label = format!("turn {turn}, {}, {proposers} proposers", contender.name());
                let figures = measure(&flags, contender, proposers).context(label.clone())?;
                eprintln!("{label}: {:.0} commits/s", figures[0]);
                rows.entry((proposers, contender))
                    .or_default()
                    .push(figures);
            }
        }
        flags.contenders.rotate_left(1);
    }
    println!(
        "Three processes on loopback, {}-byte commands, mutual TLS.\n\
         Median (minimum–maximum) of {} turns of {} s. CPU covers all three processes.\n\n\
         | proposers | library | commits/s | p50 µs | p99 µs | CPU µs per commit |\n\
         |--:|---|--:|--:|--:|--:|",
        COMMAND.len(),
        flags.turns,
        flags.seconds
    );
    for ((proposers, contender), turns) in rows {
        print!("| {proposers} | {} |", contender.name());
        for (column, digits) in [0, 0, 0, 1].into_iter().enumerate() {
            let mut values = Vec::from_iter(turns.iter().map(|figures| figures[column]));
            values.sort_by(f64::total_cmp);
            let last = values.len() - 1;
            let median = values[last / 2].midpoint(values[last.div_ceil(2)]);
            print!(
                " {median:.digits$} ({:.digits$}–{:.digits$}) |",
                values[0], values[last]
            );
        }
        println!();
    }
    Ok(())
}

fn measure(flags: &Flags, contender: Contender, proposers: u16) -> Result<Figures> {
    let directory = tempfile::tempdir_in(&flags.directory)?;
    holdfast::write_tls_files(directory.path())?;
    let nodes = NODES.map(|id| Process::spawn(contender, id, directory.path()));
    let mut nodes: Vec<_> = Result::from_iter(nodes)?;
    verify(&mut nodes, 0)?;
    // Prefilled logs and the last turn's deletions must not reach the disk during the measurement.
    rustix::fs::syncfs(File::open(directory.path())?)?;
    let request = |seconds| Request::Load { proposers, seconds };
    let warm_up: Load = nodes[0].call(&request(flags.warm_up))?;
    let before = verify(&mut nodes, warm_up.commits)?;
    let load: Load = nodes[0].call(&request(flags.seconds))?;
    let cpu = verify(&mut nodes, warm_up.commits + load.commits)? - before;
    let [p50, p99, cpu] = [load.p50, load.p99, cpu].map(|time| time.as_secs_f64() * 1e6);
    let commits = load.commits as f64;
    Ok([
        commits / load.elapsed.as_secs_f64(),
        p50,
        p99,
        cpu / commits,
    ])
}

/// Checks that every node applies exactly `count` commands. Returns their CPU time so far.
fn verify(nodes: &mut [Process], count: u64) -> Result<Duration> {
    let request = Request::Verify { count };
    nodes
        .iter_mut()
        .map(|node| node.call::<Duration>(&request))
        .sum()
}

/// A node's process, killed on drop.
struct Process(Child);

impl Process {
    fn spawn(contender: Contender, id: u64, directory: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Self(command.arg("--replica").spawn()?);
        let directory = directory.to_owned();
        process.send(&(contender, Site { id, directory }))?;
        Ok(process)
    }

    fn send(&mut self, value: &impl Serialize) -> Result<()> {
        let input = self.0.stdin.as_mut().expect("it is piped");
        input
            .write_all(&wire::encode(value))
            .context("a node has exited")
    }

    fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T> {
        self.send(request)?;
        wire::read(self.0.stdout.as_mut().expect("it is piped")).context("a node has exited")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
