//! Holdfast beside OpenBao on the same machine, in one run, interleaved: slices
//! of the one follow slices of the other, so that both meet the same noise.
//!
//! Requests go to the active node of each, the best case of both. It measures;
//! it never judges.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::json;

use crate::Verdict;
use crate::load::{Access, End, Plan, Report, SHARED_KEYS, Target};
use crate::process::ServerKind;
use crate::run::request::Request;
use crate::run::testbed::{ACTIVE, ClusterArguments, LIVENESS_LIMIT, STANDBY, Testbed};
use crate::statistics::Durations;

/// Arguments of `jepsen bench`.
#[derive(Args)]
pub struct BenchArguments {
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of measurements per workload and server.
    #[arg(long, default_value_t = 2)]
    slices: u32,
    /// Concurrent clients to measure with.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Number of leader kills per server.
    #[arg(long, default_value_t = 3)]
    kills: u32,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Also write the report to this file.
    #[arg(long)]
    output: Option<PathBuf>,
    /// Path to the `holdfast` executable.
    #[arg(long)]
    holdfast: Option<PathBuf>,
    /// Path to the `bao` executable.
    #[arg(long)]
    openbao: Option<PathBuf>,
}

struct Contestant {
    kind: ServerKind,
    bed: Arc<Testbed>,
}

impl Contestant {
    async fn load(&self, plan: Plan) -> anyhow::Result<Report> {
        let target = Target::of(&self.bed, [self.bed.active().await?])?;
        Ok(target.load(plan).await)
    }
}

/// Runs `jepsen bench`. An incomplete run is reported and still valid: numbers
/// of one machine must not decide over a build.
///
/// # Errors
/// Only that the report cannot be written.
pub async fn run(arguments: BenchArguments) -> anyhow::Result<Verdict> {
    let report = match compare(&arguments).await {
        Ok(report) => report,
        Err(error) => format!("No result: {error:#}\n"),
    };
    println!("{report}");
    if let Some(path) = &arguments.output {
        std::fs::write(path, &report).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(Verdict::Valid)
}

async fn compare(arguments: &BenchArguments) -> anyhow::Result<String> {
    let fill = Plan {
        clients: 1,
        rate: None,
        end: End::Requests(SHARED_KEYS as u64),
        access: Access::Write,
        value_bytes: arguments.value_bytes,
    };
    let mut contestants = Vec::new();
    for (kind, program) in [
        (ServerKind::Holdfast, &arguments.holdfast),
        (ServerKind::Openbao, &arguments.openbao),
    ] {
        let cluster_arguments = ClusterArguments {
            server: kind,
            program: program.clone(),
            performance_multiplier: None,
            keep: false,
        };
        let bed = cluster_arguments.form(3).await;
        let bed = bed.with_context(|| format!("form a cluster of {}", kind.name()))?;
        let contestant = Contestant { kind, bed };
        let filled = contestant.load(fill).await?.history;
        let error = filled.iter().find_map(|op| op.error.as_ref());
        ensure!(error.is_none(), "fill the keys: {error:?}");
        contestants.push(contestant);
    }
    let mut report = heading(arguments);
    let end = End::After(Duration::from_secs(arguments.seconds));
    for access in [Access::Write, Access::Read] {
        for &clients in &arguments.clients {
            let plan = Plan {
                clients,
                end,
                access,
                ..fill
            };
            let measured = measure(&contestants, plan, arguments.slices).await?;
            row(&mut report, access, clients, &measured);
        }
    }
    memory(&mut report, &contestants);
    for contestant in &contestants {
        let recoveries = recovery(&contestant.bed, arguments.kills).await?;
        let name = contestant.kind.name();
        writeln!(
            report,
            "- {name}, kill -9 of the leader to the next write: {recoveries}"
        )?;
    }
    Ok(report)
}

fn heading(arguments: &BenchArguments) -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!(
        "Three nodes each on one machine of {cores} cores, clients on the same machine; KV v1, \
         {} B values, {} × {} s a cell, interleaved; default settings; requests to the active \
         node.\n\n\
         | workload | clients | Holdfast op/s | p50 ms | p99 ms | OpenBao op/s | p50 ms | p99 ms \
         | ratio |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|\n",
        arguments.value_bytes, arguments.slices, arguments.seconds
    )
}

/// One measurement for each contestant, in their order.
async fn measure(
    contestants: &[Contestant],
    plan: Plan,
    slices: u32,
) -> anyhow::Result<Vec<Report>> {
    let mut measured: Vec<_> = contestants.iter().map(|_| Report::default()).collect();
    for slice in 0..slices {
        let mut order: Vec<usize> = (0..contestants.len()).collect();
        // Who goes first alternates: the second meets a warmer machine.
        if slice % 2 == 1 {
            order.reverse();
        }
        for position in order {
            let part = contestants[position].load(plan).await?;
            measured[position].history.extend(part.history);
            measured[position].elapsed += part.elapsed;
        }
    }
    Ok(measured)
}

fn row(report: &mut String, access: Access, clients: usize, measured: &[Report]) {
    let _ = write!(report, "| {access:?} | {clients} ");
    for measurement in measured {
        let failures = match measurement.history.len() - measurement.successes().count() {
            0 => String::new(),
            count => format!(" ({count} failed)"),
        };
        let (rate, [p50, p99]) = (measurement.rate(), measurement.latency());
        let _ = write!(report, "| {rate:.0}{failures} | {p50:.2} | {p99:.2} ");
    }
    let ratio = match measured {
        [ours, theirs] if 0.0 < theirs.rate() => format!("{:.1}", ours.rate() / theirs.rate()),
        _ => "–".to_owned(),
    };
    let _ = writeln!(report, "| {ratio} |");
}

fn memory(report: &mut String, contestants: &[Contestant]) {
    report.push('\n');
    for contestant in contestants {
        let resident: Vec<String> = (contestant.bed.nodes.iter())
            .filter_map(|node| node.process().resident_kib())
            .map(|kib| format!("{} MiB", kib / 1024))
            .collect();
        let name = contestant.kind.name();
        let _ = writeln!(
            report,
            "- {name}, resident memory of the nodes after the load: {}",
            resident.join(", ")
        );
    }
}

async fn recovery(bed: &Testbed, kills: u32) -> anyhow::Result<String> {
    let mut recoveries = Vec::new();
    for _ in 0..kills {
        bed.catch_up().await?;
        let leader = bed.active().await?;
        recoveries.push(kill_and_measure(bed, leader).await?);
        bed.restart(leader, &[ACTIVE, STANDBY]).await?;
    }
    Ok(Durations::new(recoveries).summary())
}

/// Time from the kill to the first write that any survivor acknowledges.
async fn kill_and_measure(bed: &Testbed, victim: usize) -> anyhow::Result<Duration> {
    let killed = Instant::now();
    bed.nodes[victim].process().kill();
    let probe = || Request::put("kv/probe", json!({"value": "probe"}));
    let probes = bed.all().filter(|&node| node != victim).map(|node| {
        Box::pin(async move {
            while !bed
                .send(node, probe())
                .await
                .is_ok_and(|reply| reply.is_success())
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
    });
    let first = futures_util::future::select_all(probes);
    tokio::time::timeout(LIVENESS_LIMIT, first)
        .await
        .context("no write succeeded after the kill")?;
    Ok(killed.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measurement(operations: usize) -> Report {
        let op = jepsen::store::Op {
            value: "v".into(),
            end: 2000,
            ..Default::default()
        };
        Report {
            history: vec![op; operations],
            elapsed: Duration::from_secs(1),
        }
    }

    #[test]
    fn row_has_rates_quantiles_and_ratio() {
        let mut report = String::new();
        let measured = [measurement(300), measurement(100)];
        row(&mut report, Access::Write, 16, &measured);
        let expected = "| Write | 16 | 300 | 2.00 | 2.00 | 100 | 2.00 | 2.00 | 3.0 |\n";
        assert_eq!(report, expected);
    }
}
