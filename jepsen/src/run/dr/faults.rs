//! Kills and partitions inside and between the two clusters.

use std::time::Duration;

use anyhow::ensure;
use fastrand::Rng;
use futures_util::future::try_join_all;
use jepsen::store::Fault;
use rustix::process::Signal;
use tokio::time::sleep;

use super::pair::{FOREIGN, Pair, leader};
use crate::run::testbed::eventually;

/// A nemesis and its mode.
pub type Kind = (&'static str, &'static str);

const KINDS: [Kind; 8] = [
    ("kill", "primary-leader"),
    ("kill", "secondary-leader"),
    ("kill", "primary"),
    ("kill", "secondary"),
    ("partition", "primary-leader"),
    ("partition", "secondary-leader"),
    ("partition", "link"),
    ("partition", "link-reset"),
];

/// Resolves `--nemesis`.
pub fn select(labels: &[String]) -> anyhow::Result<Vec<Kind>> {
    let names = |label: &str, (name, mode): &Kind| {
        [*name, "all", "rootless", &format!("{name}:{mode}")].contains(&label)
    };
    for label in labels {
        ensure!(
            label == "none" || KINDS.iter().any(|kind| names(label, kind)),
            "the dr workload has no nemesis {label:?}: expected one of {KINDS:?}"
        );
    }
    let is_selected =
        |kind: &Kind| labels.is_empty() || labels.iter().any(|label| names(label, kind));
    Ok(KINDS.into_iter().filter(is_selected).collect())
}

/// Waits a second, holds the fault for a few more, and heals it.
pub async fn inject(pair: &Pair<'_>, kind: Option<Kind>, mut rng: Rng) -> anyhow::Result<()> {
    sleep(Duration::from_secs(1)).await;
    let Some((name, mode)) = kind else {
        return Ok(());
    };
    let bed = if mode.starts_with("secondary") {
        pair.secondary
    } else {
        pair.primary
    };
    let victims = match mode.ends_with("leader") {
        true => vec![eventually("a leader", || leader(bed)).await?],
        false => bed.all().collect(),
    };
    let mut links = Vec::new();
    for &victim in &victims {
        if name == "kill" {
            bed.nodes[victim].stop(Signal::KILL).await?;
        } else {
            // An isolated leader keeps its link to the other cluster.
            let offset = if mode.starts_with("link") { FOREIGN } else { 0 };
            links.extend(
                bed.all()
                    .flat_map(|other| [(victim, offset + other), (offset + other, victim)]),
            );
        }
    }
    let (cut, start) = (bed.network.cut(links), bed.recorder.now());
    sleep(Duration::from_millis(rng.u64(1500..5000))).await;
    let fault = Fault {
        nemesis: name.to_owned(),
        mode: mode.to_owned(),
        nodes: victims
            .iter()
            .map(|&node| bed.nodes[node].name.clone())
            .collect(),
        start,
        end: bed.recorder.now(),
    };
    bed.recorder.recording().faults.push(fault);
    if mode == "link-reset" {
        bed.all().for_each(|node| bed.network.reset(FOREIGN + node));
    }
    drop(cut);
    if name == "kill" {
        try_join_all(victims.iter().map(|&node| pair.revive(bed, node))).await?;
    }
    Ok(())
}
