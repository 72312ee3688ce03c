//! Flips bits in the files of a stopped node. The node must repair itself, or exit and tell
//! the operator to replace it.

mod target;

use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use rustix::process::Signal;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::{Nemesis, Skipped, Turn, modes_if};
use crate::run::Options;
use crate::run::testbed::{Stuck, Testbed, eventually};
use target::Target;

const TARGETS: [(&str, Target); 9] = [
    ("tail", Target::Tail),
    ("closed-segment", Target::ClosedSegment),
    ("last-batch", Target::LastBatch),
    ("hard-state", Target::HardState),
    ("headers", Target::SegmentHeaders),
    ("snapshot", Target::Snapshot),
    ("all-snapshots", Target::EverySnapshot),
    ("tables", Target::Tables),
    ("lost-table", Target::LostTable),
];

/// What an unseal says if the keys are on a corrupt page, or in a table that does not open.
const LOST_KEYS: [&str; 2] = ["failed to read stored data", "no usable seal configuration"];

pub struct Corrupt;

#[async_trait]
impl Nemesis for Corrupt {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(2 < options.voters(), "it needs three voters");
        let is_possible = |target: Target| match target {
            Target::ClosedSegment => 0 < options.large_writes,
            Target::Snapshot | Target::EverySnapshot | Target::Tables | Target::LostTable
                if options.is_ha_only() =>
            {
                false
            }
            // It looks like a torn write, so a second fault could lose the acknowledged batch.
            Target::LastBatch => options.is_serial(),
            _ => true,
        };
        Ok(modes_if(
            TARGETS.map(|(mode, target)| (mode, is_possible(target))),
        ))
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let (_, target) = TARGETS
            .into_iter()
            .find(|it| it.0 == turn.mode)
            .context("unknown mode")?;
        turn.claim_voters().await?;
        let (bed, position) = (turn.bed, turn.claim("any").await?[0]);
        let node = &bed.nodes[position];
        node.stop(if turn.rng.bool() {
            Signal::KILL
        } else {
            Signal::TERM
        })
        .await?;
        let data = node.process().data_directory();
        if block_in_place(|| target.flip(&data, &mut turn.rng)).is_err() {
            // The node has no such file yet.
            bed.revive(position).await?;
            return Err(Skipped.into());
        }
        turn.during(&[position], async {
            if recovers(bed, position).await? {
                return Ok(());
            }
            let log = node.process().log_since_start();
            let is_advice = |line: &str| line.contains("join") && !line.contains(" INFO ");
            // After other faults, even mild damage can hit the node's only snapshot or last vote.
            let must_repair = target.is_repairable() && 0 < bed.options.large_writes;
            let message = format!(
                "{} exited after corruption of {target:?}:\n{log}",
                node.name
            );
            ensure!(log.lines().any(is_advice) && !must_repair, Stuck(message));
            bed.change("remove-peer", position).await?;
            node.wipe().await?;
            bed.join(position).await
        })
        .await
    }
}

/// Starts the node, and returns whether it serves a read rather than exits.
async fn recovers(bed: &Testbed, position: usize) -> anyhow::Result<bool> {
    let node = &bed.nodes[position];
    let serves = async {
        bed.revive(position).await?;
        let read = || async { bed.read_membership(position).await.context("it fails") };
        eventually(&format!("a read through the repaired {}", node.name), read).await
    };
    let exits = async {
        while node.is_running() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    // Without its keys a node can reach no peer, so the operator must replace it.
    let has_lost_keys = async {
        loop {
            sleep(Duration::from_secs(2)).await;
            let unsealed = bed.unseal(position).await;
            let reason = unsealed
                .err()
                .map(|it| format!("{it:#}"))
                .unwrap_or_default();
            if LOST_KEYS.iter().any(|text| reason.contains(text)) {
                return;
            }
        }
    };
    node.allow_exit(true);
    tokio::select! {
        biased;
        served = serves => drop(served?),
        () = exits => {}
        () = has_lost_keys => node.stop(Signal::KILL).await?,
    }
    node.allow_exit(false);
    Ok(node.is_running())
}
