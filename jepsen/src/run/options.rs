//! The command line of `jepsen run`.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::builder::{ArgPredicate, RangedU64ValueParser};
use clap::{Parser, ValueEnum};

/// Arguments of `jepsen run`.
#[derive(Clone, Debug, Parser)]
pub struct Options {
    /// Workloads: register, set, cas, cas-kv2, kv2, tokens, token-trees, limited-writes,
    /// secret-ids, identity, transit, crl, krl, lease-quota, watch, snapshot, membership, removals.
    /// Default: all of those. `accounts` needs PostgreSQL and runs only when named.
    /// `snapshot` restores only alone or with `membership` and `watch`.
    /// These run alone: `point-in-time`; `operator`, which walks through the runbooks; `dr`, which
    /// runs two clusters under kills and partitions; `self-init`, where --rounds counts start-ups.
    #[arg(long, value_delimiter = ',')]
    pub workload: Vec<String>,
    /// Faults, as NAME or NAME:MODE: kill, pause, partition, delay, bandwidth, member, seal,
    /// rotate, transfer, corrupt, clock, power, disk, upgrade, database; or `rootless` or `none`.
    /// Default: all that this machine and configuration support.
    #[arg(long, value_delimiter = ',')]
    pub nemesis: Vec<String>,
    /// Seed of the workloads and the fault schedule.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Continue past the time limit until each mode of each nemesis has fired. This is the
    /// default without --time-limit and --rounds.
    // Declared before those two, because clap would take their defaults for arguments.
    #[allow(clippy::duplicated_attributes, reason = "the two conditions differ")]
    #[arg(
        long,
        default_value = "true",
        default_value_if("time_limit", ArgPredicate::IsPresent, "false"),
        default_value_if("rounds", ArgPredicate::IsPresent, "false")
    )]
    pub every_mode: bool,
    /// Seconds of load and faults, without setup, healing and analysis.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub time_limit: u32,
    /// Continue past the time limit until each nemesis has fired this often.
    #[arg(long, default_value_t = 0)]
    pub rounds: u32,
    /// Server executable, Holdfast or OpenBao. Default: `holdfast` beside this program.
    #[arg(long, value_name = "BINARY")]
    pub server: Option<PathBuf>,
    /// An earlier release for half of the nodes; the `upgrade` nemesis needs it.
    #[arg(long, value_name = "BINARY")]
    pub old_server: Option<PathBuf>,
    /// Directory for the history, logs and report. Default: a new one in target/jepsen.
    #[arg(long, value_name = "DIR")]
    pub store: Option<PathBuf>,
    /// Nodes, including non-voters. The `membership` workload adds a spare one.
    #[arg(long, default_value_t = 5, value_parser = count(1..=15))]
    pub nodes: usize,
    /// How many of the nodes are non-voters. Default: 2 of five or more nodes, else 0.
    #[arg(long)]
    pub non_voters: Option<usize>,
    /// Clients per workload and node.
    #[arg(long, default_value_t = 3, value_parser = count(2..=64))]
    pub concurrency: usize,
    /// Average operations per second, at most.
    #[arg(long, default_value_t = 3000, value_parser = count(1..=1_000_000))]
    pub rate: usize,
    /// Faults in effect at once, at most.
    #[arg(long, default_value_t = 2, value_parser = count(1..=8))]
    pub overlap: usize,
    /// Keep each fault in effect until this many writes succeed, instead of for a few seconds.
    #[arg(long, value_name = "WRITES")]
    pub hold_for_writes: Option<u64>,
    /// Size of the values of the `set` workload. Large values make torn writes possible.
    #[arg(long, default_value_t = 16, value_parser = count(0..=1_000_000))]
    pub value_bytes: usize,
    /// Where the cluster keeps its data.
    #[arg(long, value_enum, default_value = "raft")]
    pub storage: Storage,
    /// The servers' `read_mode`.
    #[arg(long, value_parser = ["quorum", "lease"])]
    pub read_mode: Option<String>,
    /// The servers' `wal_io`.
    #[arg(long, value_parser = ["direct", "cached", "mmap"])]
    pub wal_io: Option<String>,
    /// The servers' `snapshot_threshold`.
    #[arg(long, default_value_t = 1000)]
    pub snapshot_threshold: u32,
    /// The servers' `trailing_logs`. Default: half of the snapshot threshold.
    #[arg(long)]
    pub trailing_logs: Option<u32>,
    /// Leaves those two settings and autopilot's at the servers' defaults.
    #[arg(skip)]
    pub uses_server_defaults: bool,
    /// The servers' `performance_multiplier`; 0 selects their default.
    #[arg(long, default_value_t = 1)]
    pub performance_multiplier: u32,
    /// A top-level line for the servers' configuration, such as `disable_standby_reads=true`.
    #[arg(long, value_name = "LINE")]
    pub server_config: Vec<String>,
    /// Keep the nodes' data directories, and print where they are.
    #[arg(long)]
    pub keep: bool,
    /// Writes of 512 KiB before the run, to fill WAL segments.
    #[arg(long, default_value_t = 0)]
    pub large_writes: u64,
    #[command(flatten)]
    pub operator: super::operator::Arguments,
}

/// Where a cluster keeps its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Storage {
    /// In Raft.
    Raft,
    /// In a PostgreSQL server that the harness starts (HA-only mode).
    Postgresql,
}

impl Options {
    /// How many nodes vote. They are the first ones.
    pub fn voters(&self) -> usize {
        let default = if self.nodes < 5 { 0 } else { 2 };
        self.nodes
            .saturating_sub(self.non_voters.unwrap_or(default))
    }

    /// Whether Raft only elects the writer.
    pub fn is_ha_only(&self) -> bool {
        self.storage == Storage::Postgresql
    }

    /// Whether a nemesis can assume that its fault is the only one.
    pub fn is_serial(&self) -> bool {
        self.overlap == 1
    }
}

fn count(range: RangeInclusive<u64>) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mode_is_the_default_unless_the_length_is_given() {
        let every_mode = |line: &str| Options::parse_from(line.split(' ')).every_mode;
        assert!(every_mode("run --seed 2"));
        assert!(!every_mode("run --time-limit 60"));
        assert!(!every_mode("run --rounds 1"));
        assert!(every_mode("run --time-limit 5 --every-mode"));
    }
}
