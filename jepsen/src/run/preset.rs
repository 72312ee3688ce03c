//! Subcommands that stand for a `jepsen run` with one kind of fault at a time. Some also
//! bound the time until writes resume.

use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use jepsen::store::{Fault, Recording, Verdict};

use super::testbed::ClusterArguments;
use super::{Options, execute};
use crate::process::ServerKind;
use crate::statistics::Durations;

#[derive(Subcommand)]
pub enum Preset {
    /// Repeatedly kill the leader under load. Measure failover time and check that no
    /// acknowledged write is lost.
    KillLeader(KillLeader),
    /// Kill all nodes at once under load, then restart and unseal them. Check that no
    /// acknowledged write is lost.
    KillAll(KillAll),
    /// Repeatedly freeze or fill the leader's file system and measure failover time.
    /// Requires root.
    StallDisk(StallDisk),
    /// Measure recovery of five nodes from a bridge partition and from a leader that
    /// can send but not receive.
    Bridge(Bridge),
    /// Flip bits in each file type of a stopped node. Check that it repairs itself
    /// or refuses to run, and never serves corrupt data.
    BitFlips(BitFlips),
    /// Repeatedly simulate power loss on all nodes at once. Check that no acknowledged
    /// write is lost. Requires root.
    PowerCut(PowerCut),
    /// Check that a follower that missed several compactions catches up from a snapshot
    /// and serves requests.
    Lag(Lag),
}

impl Preset {
    pub async fn run(self) -> anyhow::Result<Verdict> {
        match self {
            Self::KillLeader(preset) => preset.run().await,
            Self::KillAll(preset) => preset.run().await,
            Self::StallDisk(preset) => preset.run().await,
            Self::Bridge(preset) => preset.run().await,
            Self::BitFlips(preset) => preset.run().await,
            Self::PowerCut(preset) => preset.run().await,
            Self::Lag(preset) => preset.run().await,
        }
    }
}

#[derive(Args)]
pub struct KillLeader {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Number of times to kill the leader.
    #[arg(long, default_value_t = 10)]
    rounds: u32,
    /// Concurrent load clients.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Maximum operations per second across all load clients.
    #[arg(long, default_value_t = 400)]
    rate: u32,
    /// Fail if the median recovery takes longer than this.
    #[arg(long)]
    median_seconds_max: Option<f64>,
}

impl KillLeader {
    async fn run(self) -> anyhow::Result<Verdict> {
        let options = Options {
            hold_for_writes: Some(1),
            ..serial("kill:leader", self.rounds, self.clients, self.rate)
        };
        let (verdict, recording) = launch(&self.cluster, options).await?;
        let limit = self.median_seconds_max.unwrap_or(f64::INFINITY);
        Ok(verdict.max(bound_recovery(&recording, 0.5, limit)))
    }
}

#[derive(Args)]
pub struct KillAll {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Number of times to kill all nodes.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Concurrent load clients.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Maximum operations per second across all load clients.
    #[arg(long, default_value_t = 800)]
    rate: u32,
    /// `snapshot_threshold` of the nodes: low, so that some kills interrupt a snapshot.
    #[arg(long, default_value_t = 500)]
    snapshot_threshold: u32,
}

impl KillAll {
    async fn run(self) -> anyhow::Result<Verdict> {
        let options = Options {
            snapshot_threshold: self.snapshot_threshold,
            ..serial("kill:all", self.rounds, self.clients, self.rate)
        };
        Ok(launch(&self.cluster, options).await?.0)
    }
}

#[derive(Args)]
pub struct StallDisk {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Fill the leader's disk instead of freezing it, and finally fill all disks.
    #[arg(long)]
    full: bool,
    /// Number of times to freeze the leader's disk.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Concurrent load clients.
    #[arg(long, default_value_t = 8)]
    clients: usize,
    /// Maximum operations per second across all load clients.
    #[arg(long, default_value_t = 200)]
    rate: u32,
    /// Fail if writes take more than this many seconds to resume in any round.
    #[arg(long, default_value_t = 20.0)]
    seconds_max: f64,
}

impl StallDisk {
    async fn run(self) -> anyhow::Result<Verdict> {
        let nemesis = if self.full {
            "disk:full"
        } else {
            "disk:stalled"
        };
        let options = Options {
            hold_for_writes: Some(1),
            ..serial(nemesis, self.rounds, self.clients, self.rate)
        };
        let (mut verdict, recording) = launch(&self.cluster, options).await?;
        if self.full {
            let options = serial("disk:all-full", 1, self.clients, self.rate);
            verdict = verdict.max(launch(&self.cluster, options).await?.0);
        }
        Ok(verdict.max(bound_recovery(&recording, 1.0, self.seconds_max)))
    }
}

#[derive(Args)]
pub struct Bridge {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Rounds per partition type.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Concurrent load clients.
    #[arg(long, default_value_t = 10)]
    clients: usize,
    /// Maximum operations per second across all load clients.
    #[arg(long, default_value_t = 150)]
    rate: u32,
    /// Writes must resume within this many maximum election timeouts.
    #[arg(long, default_value_t = 12)]
    election_timeouts_max: u32,
}

impl Bridge {
    async fn run(self) -> anyhow::Result<Verdict> {
        let nemeses = "partition:bridge,partition:deaf-leader";
        let options = Options {
            nodes: 5,
            hold_for_writes: Some(1),
            ..serial(nemeses, self.rounds, self.clients, self.rate)
        };
        let (verdict, recording) = launch(&self.cluster, options).await?;
        // The longest election timeout is one second times the multiplier.
        let timeout = f64::from(self.cluster.performance_multiplier.unwrap_or(1).max(1));
        let limit = timeout * f64::from(self.election_timeouts_max);
        Ok(verdict.max(bound_recovery(&recording, 1.0, limit)))
    }
}

#[derive(Args)]
pub struct BitFlips {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Rounds per file type and `wal_io` mode.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Random seed for the position and number of flipped bits.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of initial 512 KiB writes; more than 128 close a segment.
    #[arg(long, default_value_t = 150)]
    large_writes: u64,
    /// WAL I/O modes (`wal_io`).
    #[arg(long, value_delimiter = ',', default_values = ["direct", "mmap"])]
    wal_io: Vec<String>,
}

impl BitFlips {
    async fn run(self) -> anyhow::Result<Verdict> {
        let nemeses = "corrupt:closed-segment,corrupt:tail,corrupt:last-batch,corrupt:hard-state,\
                       corrupt:headers,corrupt:snapshot,corrupt:all-snapshots,corrupt:tables,\
                       corrupt:lost-table";
        let mut verdict = Verdict::Valid;
        for wal_io in self.wal_io {
            let options = Options {
                seed: self.seed,
                wal_io: Some(wal_io),
                large_writes: self.large_writes,
                snapshot_threshold: 150,
                // Keeps the closed segment.
                trailing_logs: Some(1_000_000),
                ..serial(nemeses, self.rounds, 8, 200)
            };
            verdict = verdict.max(launch(&self.cluster, options).await?.0);
        }
        Ok(verdict)
    }
}

#[derive(Args)]
pub struct PowerCut {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Number of power failures.
    #[arg(long, default_value_t = 100)]
    rounds: u32,
    /// Random seed for the timing of power failures.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Concurrent load clients.
    #[arg(long, default_value_t = 12)]
    clients: usize,
    /// Maximum operations per second across all load clients.
    #[arg(long, default_value_t = 400)]
    rate: u32,
    /// Size of each value, in bytes. Large values make torn writes possible.
    #[arg(long, default_value_t = 128)]
    value_bytes: usize,
    /// `snapshot_threshold` of the nodes: low, so that some power failures interrupt a
    /// snapshot.
    #[arg(long, default_value_t = 150)]
    snapshot_threshold: u32,
    /// WAL I/O mode (`wal_io`).
    #[arg(long, default_value = "direct")]
    wal_io: String,
}

impl PowerCut {
    async fn run(self) -> anyhow::Result<Verdict> {
        let options = Options {
            seed: self.seed,
            wal_io: Some(self.wal_io),
            value_bytes: self.value_bytes,
            snapshot_threshold: self.snapshot_threshold,
            ..serial("power:all", self.rounds, self.clients, self.rate)
        };
        Ok(launch(&self.cluster, options).await?.0)
    }
}

#[derive(Args)]
pub struct Lag {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Writes that the follower misses.
    #[arg(long, default_value_t = 20_000)]
    writes: u64,
    /// Concurrent clients.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// `snapshot_threshold` of the nodes; half of it is kept as `trailing_logs`.
    #[arg(long, default_value_t = 2048)]
    snapshot_threshold: u32,
}

impl Lag {
    async fn run(self) -> anyhow::Result<Verdict> {
        let options = Options {
            workload: vec!["set".to_owned()],
            hold_for_writes: Some(self.writes),
            value_bytes: self.value_bytes,
            snapshot_threshold: self.snapshot_threshold,
            ..serial("kill:follower", 1, self.clients, u32::MAX)
        };
        Ok(launch(&self.cluster, options).await?.0)
    }
}

/// Three voters under `rounds` faults of each nemesis, one fault at a time.
fn serial(nemeses: &str, rounds: u32, writers: usize, rate: u32) -> Options {
    Options {
        nodes: 3,
        non_voters: Some(0),
        overlap: 1,
        every_mode: false,
        time_limit: 0,
        rounds,
        rate: rate as usize,
        // Two workloads on three nodes, each with one reader.
        concurrency: 1 + writers.div_ceil(6).clamp(1, 32),
        snapshot_threshold: 8192,
        ..Options::parse_from(["run", "--workload", "set,register", "--nemesis", nemeses])
    }
}

/// Keeps the store only if there is something to look at.
async fn launch(
    cluster: &ClusterArguments,
    options: Options,
) -> anyhow::Result<(Verdict, Recording)> {
    let mut store = tempfile::Builder::new().prefix("jepsen-store-").tempdir()?;
    let outcome = execute(Options {
        server: Some(cluster.program()?),
        // OpenBao's standbys serve stale reads by design, which is not the subject here.
        server_config: Vec::from_iter(
            (cluster.server == ServerKind::Openbao)
                .then(|| "disable_standby_reads = true".to_owned()),
        ),
        performance_multiplier: cluster.performance_multiplier.unwrap_or(0),
        keep: cluster.keep,
        store: Some(store.path().to_owned()),
        ..options
    })
    .await;
    match outcome {
        Ok((Verdict::Valid, _)) if !cluster.keep => println!("store removed; --keep retains it"),
        _ => store.disable_cleanup(true),
    }
    outcome
}

/// Prints the times from each fault to the next acknowledged write, and bounds a quantile.
fn bound_recovery(recording: &Recording, quantile: f64, seconds_max: f64) -> Verdict {
    let recovery = |fault: &Fault| {
        // A full disk accepts writes at first. That fault ends when leadership has moved.
        let since = if fault.mode == "full" {
            fault.end
        } else {
            fault.start
        };
        let writes = recording
            .history
            .iter()
            .filter(|op| op.f == "add" && op.is_ok());
        let first = writes.filter(|op| since < op.start).map(|op| op.end).min();
        Duration::from_micros(first.unwrap_or(fault.end) - fault.start)
    };
    let recoveries = Durations::new(recording.faults.iter().map(recovery).collect());
    println!(
        "from the fault to the next successful write: {}",
        recoveries.summary()
    );
    let seconds = recoveries.quantile(quantile).as_secs_f64();
    if seconds_max < seconds {
        println!("VIOLATION recovery took {seconds:.2} s, over {seconds_max:.2} s");
        return Verdict::Invalid;
    }
    Verdict::Valid
}
