//! `jepsen dr-bench`: replication lag, the primary's extra CPU time, and promotion time, with
//! two three-node clusters on this machine.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::Verdict;
use crate::load::{Access, End, Plan, Target};
use crate::run::dr::{Pair, leader};
use crate::run::request::Request;
use crate::run::testbed::{ClusterArguments, Testbed};
use crate::statistics::Durations;

const DR: &str = "sys/replication/dr";
const LIMIT: Duration = Duration::from_secs(30);
/// The unit of CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// Arguments of `jepsen dr-bench`.
#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Length of each of the five load phases.
    #[arg(long, default_value_t = 8)]
    seconds: u64,
}

/// The active node of a cluster, and the root token that it accepts.
struct Active<'a> {
    bed: &'a Testbed,
    node: usize,
    token: &'a str,
}

/// Prints the measurements beside their goals. Missing a goal is not a failure.
pub async fn run(arguments: Arguments) -> anyhow::Result<Verdict> {
    let form = || arguments.cluster.form(3);
    let (east, west) = tokio::try_join!(form(), form())?;
    let phase = Duration::from_secs(arguments.seconds);
    let (peak, _) = measure(&east, None, phase).await?;
    let half = Some((peak / 2).max(1));
    let before = measure(&east, half, phase).await?;

    let pair = Pair::connect(&east, &west).await?;
    let token = pair.root_token();
    let primary = Active {
        bed: &east,
        node: east.active().await?,
        token,
    };
    let secondary = Active {
        bed: &west,
        node: leader(&west).await?,
        token,
    };
    // Sampling the lag costs the primary CPU time, so it has a phase of its own.
    let with_dr = measure(&east, half, phase).await?;
    let ((lag_rate, _), lags) = tokio::try_join!(
        measure(&east, half, phase),
        sample_lag(&primary, &secondary, phase)
    )?;

    let operation = json!({"dr_operation_token": pair.operation_token});
    let request = |path| Request::put(format!("{DR}/{path}"), operation.clone());
    primary.call(request("primary/demote")).await?;
    let begun = Instant::now();
    secondary.call(request("secondary/promote")).await?;
    secondary
        .call(Request::put("kv/first", json!({"a": 1})))
        .await?;
    let promotion = begun.elapsed();

    // A second baseline shows how much the machine drifts.
    primary.call(request("secondary/disable")).await?;
    let after = measure(&east, half, phase).await?;
    println!("peak without DR: {peak} writes/s");
    for (name, (rate, cpu)) in [("before", before), ("with", with_dr), ("after", after)] {
        println!("{name} DR: {rate} writes/s, {cpu:.1?} of primary CPU per write (three nodes)");
    }
    let overhead = 100.0 * (with_dr.1.div_duration_f64((before.1 + after.1) / 2) - 1.0);
    println!("CPU per write: {overhead:+.1} % (goal: under 15 %)");
    println!(
        "lag at {lag_rate} writes/s: median {:.1?}, p99 {:.1?} (goal: p99 under 100 ms)",
        lags.quantile(0.5),
        lags.quantile(0.99)
    );
    println!("promotion to first write: {promotion:.1?} (goal: under 2 s)");
    Ok(Verdict::Valid)
}

/// Writes per second, and the cluster's CPU time per write.
async fn measure(
    bed: &Testbed,
    rate: Option<u32>,
    phase: Duration,
) -> anyhow::Result<(u32, Duration)> {
    let plan = Plan {
        clients: 64,
        rate,
        end: End::After(phase),
        access: Access::Grow,
        value_bytes: 256,
    };
    let target = Target::of(bed, [bed.active().await?])?;
    let ticks = cpu_ticks(bed)?;
    let report = target.load(plan).await;
    let cpu = TICK * (cpu_ticks(bed)? - ticks);
    let writes = u32::try_from(report.successes().count())?;
    Ok((
        report.rate() as u32,
        cpu.checked_div(writes).context("no write succeeded")?,
    ))
}

fn cpu_ticks(bed: &Testbed) -> anyhow::Result<u32> {
    let mut ticks = 0;
    for node in &bed.nodes {
        let pid = node.process().pid().context("a node has exited")?;
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let (_, fields) = stat.rsplit_once(") ").context("malformed stat file")?;
        // utime and stime
        for field in fields.split(' ').skip(11).take(2) {
            ticks += field.parse::<u32>()?;
        }
    }
    Ok(ticks)
}

/// The time from asking the primary for its index until the secondary reports it. New samples
/// begin while earlier ones wait, so a stall counts in proportion to its length.
async fn sample_lag(
    primary: &Active<'_>,
    secondary: &Active<'_>,
    phase: Duration,
) -> anyhow::Result<Durations> {
    let (begun, mut waiting, mut lags) = (Instant::now(), Vec::new(), Vec::new());
    while begun.elapsed() < phase || !waiting.is_empty() {
        ensure!(begun.elapsed() < phase + LIMIT, "the secondary is stuck");
        if begun.elapsed() < phase {
            waiting.push((Instant::now(), primary.index("last_wal").await?));
        }
        let reached = secondary.index("last_remote_wal").await?;
        lags.extend(
            waiting
                .extract_if(.., |(_, index)| *index <= reached)
                .map(|(asked, _)| asked.elapsed()),
        );
        sleep(Duration::from_millis(3)).await;
    }
    Ok(Durations::new(lags))
}

impl Active<'_> {
    async fn call(&self, request: Request) -> anyhow::Result<Value> {
        self.bed
            .call(self.node, request.with_token(self.token))
            .await
    }

    async fn index(&self, field: &str) -> anyhow::Result<u64> {
        let status = self.call(Request::get(format!("{DR}/status"))).await?;
        (status["data"][field].as_u64()).with_context(|| format!("no {field} in {status}"))
    }
}
