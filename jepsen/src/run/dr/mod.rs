//! The `dr` workload. It has its own driver, because the cluster that serves clients changes.
//!
//! In each round, clients add unique secrets to a new folder while faults strike both
//! clusters and the link. During the last fault the secondary is promoted, alternately after
//! a demotion and by force. Its listing of the folder shows which state it held.

mod faults;
mod pair;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use fastrand::Rng;
use futures_util::future::join_all;
use jepsen::store::Manifest;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Options;
use super::recorder::Recorder;
use super::request::{Invocation, Request};
use super::testbed::{Equipment, Server, Stuck, Testbed, eventually};
pub use pair::{Pair, leader};

/// Runs until the time limit; `None` if `interrupted` comes first.
pub async fn run(
    options: Options,
    server: Server,
    recorder: &Arc<Recorder>,
    store: &Path,
    interrupted: impl Future<Output = ()>,
) -> anyhow::Result<Option<anyhow::Result<()>>> {
    ensure!(options.workload == ["dr"], "the dr workload runs alone");
    ensure!(
        server.is_holdfast() && !options.is_ha_only() && options.old_server.is_none(),
        "the dr workload needs current Holdfast servers with raft storage"
    );
    let deck = faults::select(&options.nemesis)?;
    let bed = |prefix| {
        Testbed::new(
            prefix,
            options.clone(),
            server.clone(),
            Equipment::default(),
            Arc::clone(recorder),
        )
    };
    let (east, west) = (bed("east")?, bed("west")?);
    recorder.recording().manifest = Manifest {
        arguments: std::env::args().collect(),
        seed: options.seed,
        server: server.version,
        workloads: options.workload,
        nemeses: deck
            .iter()
            .map(|(name, mode)| format!("{name}:{mode}"))
            .collect(),
        nodes: east
            .nodes
            .iter()
            .chain(&west.nodes)
            .map(|node| node.name.clone())
            .collect(),
        ..Manifest::default()
    };
    let drive = async {
        let pair = Pair::form(&east, &west).await?;
        // The membership checker would take the joins of both clusters for one's.
        recorder.recording().history.clear();
        exercise(pair, deck).await.inspect_err(|error| {
            if let Some(stuck) = error.downcast_ref::<Stuck>() {
                recorder.incident("cluster", stuck.to_string());
            }
        })
    };
    let outcome = tokio::select! {
        () = interrupted => None,
        outcome = drive => Some(outcome),
    };
    east.collect_logs(store)?;
    west.collect_logs(store)?;
    Ok(outcome)
}

async fn exercise(mut pair: Pair<'_>, mut deck: Vec<faults::Kind>) -> anyhow::Result<()> {
    let (options, recorder) = (&pair.primary.options, &pair.primary.recorder);
    let deadline = Instant::now() + Duration::from_secs(options.time_limit.into());
    let rounds_min = (deck.len() * options.rounds.max(1) as usize)
        .div_ceil(2)
        .max(2);
    let mut rng = Rng::with_seed(options.seed);
    let (mut folders, mut pending) = (Vec::new(), Vec::new());
    while folders.len() < rounds_min || Instant::now() < deadline {
        let (folder, force) = (format!("dr-{}", folders.len()), folders.len() % 2 == 1);
        let [first, last] = [(); 2].map(|()| {
            if pending.is_empty() {
                rng.shuffle(&mut deck);
                pending.clone_from(&deck);
            }
            pending.pop()
        });
        eprintln!("{folder}: faults {first:?} and {last:?}, forced promotion: {force}");
        let operate = async {
            faults::inject(&pair, first, rng.fork()).await?;
            let delay = Duration::from_millis(rng.u64(500..2500));
            let promotion = async {
                sleep(delay).await;
                pair.promote(force).await
            };
            tokio::try_join!(faults::inject(&pair, last, rng.fork()), promotion)
        };
        tokio::select! {
            outcome = operate => { outcome?; }
            () = write(&pair, &folder) => {}
            () = pair.watch_digests() => {}
        }
        std::mem::swap(&mut pair.primary, &mut pair.secondary);
        list(
            &pair,
            if force { "failover" } else { "switchover" },
            &folder,
        )
        .await?;
        pair.rejoin().await?;
        folders.push(folder);
    }
    let now = recorder.now();
    recorder.recording().manifest.healed = Some(now);
    for folder in &folders {
        list(&pair, "list", folder).await?;
    }
    Ok(())
}

/// Writes through every node of the primary until it is cancelled.
async fn write(pair: &Pair<'_>, folder: &str) {
    let (bed, elements) = (pair.primary, AtomicU64::new(0));
    let client = async |node| loop {
        let element = elements.fetch_add(1, Relaxed).to_string();
        let body = json!({"value": "x".repeat(bed.options.value_bytes)});
        let request =
            Request::put(format!("kv/{folder}/{element}"), body).with_token(pair.root_token());
        if Invocation::begin(bed, node, "dr", "add", folder)
            .with(element)
            .write(request)
            .await
            .is_none()
        {
            sleep(Duration::from_millis(100)).await;
        }
        bed.recorder.pace().await;
    };
    join_all(
        bed.all()
            .cycle()
            .take(bed.nodes.len() * bed.options.concurrency)
            .map(client),
    )
    .await;
}

async fn list(pair: &Pair<'_>, f: &str, folder: &str) -> anyhow::Result<Value> {
    eventually("a listing on the promoted cluster", || async {
        let request = Request::get(format!("kv/{folder}/?list=true")).with_token(pair.root_token());
        let names = |data: &Value| data.get("keys").cloned().unwrap_or(json!([]));
        Invocation::begin(pair.primary, 0, "dr", f, folder)
            .read(request.patient(), names)
            .await
            .context("it failed")
    })
    .await
}
