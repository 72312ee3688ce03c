//! `jepsen dr-bench`: replication lag, the primary's extra CPU time, and promotion time, with
//! two three-node clusters on this machine.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::Client;
use crate::cluster::{Cluster, ClusterArguments, MOUNT, await_some};
use crate::load::{Load, Plan};
use crate::statistics::Durations;
use crate::{Verdict, api};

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

/// Prints the measurements beside their goals. Missing a goal is not a failure.
pub async fn run(arguments: Arguments) -> anyhow::Result<Verdict> {
    let form = || Cluster::form(&arguments.cluster);
    let (east, west) = tokio::try_join!(form(), form())?;
    let (token, phase) = (east.token(), Duration::from_secs(arguments.seconds));
    let addresses = [
        east.addresses()[east.leader().await?],
        west.addresses()[west.leader().await?],
    ];
    let [mut primary, mut secondary] =
        addresses.map(|address| api::administrator(address, Some(token)));

    let (peak, _) = measure(&east, addresses[0], None, phase).await?;
    let half = Some((peak / 2).max(1));
    let before = measure(&east, addresses[0], half, phase).await?;
    let operation = enable(
        &mut primary,
        &mut api::administrator(addresses[1], Some(west.token())),
    )
    .await?;
    // Sampling the lag costs the primary CPU time, so it has a phase of its own.
    let with_dr = measure(&east, addresses[0], half, phase).await?;
    let ((lag_rate, _), lags) = tokio::try_join!(
        measure(&east, addresses[0], half, phase),
        sample_lag(&mut primary, &mut secondary, phase)
    )?;

    post(&mut primary, &format!("{DR}/primary/demote"), json!({})).await?;
    let begun = Instant::now();
    post(
        &mut secondary,
        &format!("{DR}/secondary/promote"),
        operation.clone(),
    )
    .await?;
    post(&mut secondary, &format!("{MOUNT}/first"), json!({"a": 1})).await?;
    let promotion = begun.elapsed();

    // A second baseline shows how much the machine drifts.
    post(&mut primary, &format!("{DR}/secondary/disable"), operation).await?;
    let after = measure(&east, addresses[0], half, phase).await?;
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

/// Returns a request body with an operation token.
async fn enable(primary: &mut Client, secondary: &mut Client) -> anyhow::Result<Value> {
    let policy = r#"path "sys/replication/dr/secondary/*" { capabilities = ["update"] }"#;
    post(primary, "sys/policy/dr", json!({"policy": policy})).await?;
    let created = post(
        primary,
        "auth/token/create-orphan",
        json!({"type": "batch", "policies": ["dr"]}),
    )
    .await?;
    post(primary, &format!("{DR}/primary/enable"), json!({})).await?;
    let issued = post(
        primary,
        &format!("{DR}/primary/secondary-token"),
        json!({"id": "west"}),
    )
    .await?;
    post(
        secondary,
        &format!("{DR}/secondary/enable"),
        json!({"token": issued["wrap_info"]["token"]}),
    )
    .await?;
    await_some("the first copy", LIMIT, async || {
        ensure!(0 < index(secondary, "last_remote_wal").await?, "not yet");
        Ok(())
    })
    .await?;
    Ok(json!({"dr_operation_token": created["auth"]["client_token"]}))
}

/// Writes per second, and the cluster's CPU time per write.
async fn measure(
    cluster: &Cluster,
    leader: SocketAddr,
    rate: Option<u32>,
    phase: Duration,
) -> anyhow::Result<(u32, Duration)> {
    let plan = Plan {
        clients: 64,
        rate,
        count: None,
        value_bytes: 256,
        mount: MOUNT.to_owned(),
        prefix: "dr".to_owned(),
    };
    let ticks = cpu_ticks(cluster)?;
    let load = Load::start(&[leader], cluster.token(), &plan);
    sleep(phase).await;
    let report = load.stop().await?;
    let cpu = TICK * (cpu_ticks(cluster)? - ticks);
    let writes = u32::try_from(report.ledger.counts().ok)?;
    Ok((
        (f64::from(writes) / report.elapsed.as_secs_f64()) as u32,
        cpu.checked_div(writes).context("no write succeeded")?,
    ))
}

fn cpu_ticks(cluster: &Cluster) -> anyhow::Result<u32> {
    let mut ticks = 0;
    for node in 0..cluster.addresses().len() {
        let pid = cluster.node(node).pid().context("a node has exited")?;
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
    primary: &mut Client,
    secondary: &mut Client,
    phase: Duration,
) -> anyhow::Result<Durations> {
    let (begun, mut waiting, mut lags) = (Instant::now(), Vec::new(), Vec::new());
    while begun.elapsed() < phase || !waiting.is_empty() {
        ensure!(begun.elapsed() < phase + LIMIT, "the secondary is stuck");
        if begun.elapsed() < phase {
            waiting.push((Instant::now(), index(primary, "last_wal").await?));
        }
        let reached = index(secondary, "last_remote_wal").await?;
        lags.extend(
            waiting
                .extract_if(.., |(_, index)| *index <= reached)
                .map(|(asked, _)| asked.elapsed()),
        );
        sleep(Duration::from_millis(3)).await;
    }
    Ok(Durations::new(lags))
}

async fn index(client: &mut Client, field: &str) -> anyhow::Result<u64> {
    let reply = client
        .send(Method::GET, &format!("/v1/{DR}/status"), None)
        .await?;
    reply.json()["data"][field]
        .as_u64()
        .with_context(|| format!("no {field} in {reply}"))
}

async fn post(client: &mut Client, path: &str, body: Value) -> anyhow::Result<Value> {
    let reply = client
        .send(
            Method::POST,
            &format!("/v1/{path}"),
            Some(body.to_string().into()),
        )
        .await?;
    ensure!(reply.is_success(), "{path}: {reply}");
    Ok(reply.json())
}
