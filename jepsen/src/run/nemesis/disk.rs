//! Stalls or fills a node's file system. That may cost it leadership, but nothing else.

use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use serde_json::json;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::{Nemesis, Skipped, Turn, modes_if};
use crate::run::Options;
use crate::run::request::Request;
use crate::run::testbed::{Disk, Equipment, Stuck, eventually};

pub struct DiskTrouble;

#[async_trait]
impl Nemesis for DiskTrouble {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        Disk::probe()?;
        let all_full = options.is_serial() && !options.is_ha_only();
        Ok(modes_if([
            ("stalled", true),
            ("full", true),
            ("all-full", all_full),
        ]))
    }

    fn equip(&self, equipment: &mut Equipment) {
        equipment.disks = true;
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        if turn.mode == "all-full" {
            return fill_all(turn).await;
        }
        let bed = turn.bed;
        let role = if bed.options.is_serial() || turn.rng.bool() {
            "leader"
        } else {
            "any"
        };
        let node = turn.claim(role).await?[0];
        let disk = &bed.nodes[node]
            .disk
            .as_ref()
            .context("no disk")?
            .file_system;
        if turn.mode == "stalled" {
            let _frozen = block_in_place(|| disk.freeze())?;
            return turn.hold(&[node]).await;
        }
        // Filling fails if the node allocates at the same moment.
        let _ballast = block_in_place(|| disk.fill()).context(Skipped)?;
        if bed.options.hold_for_writes.is_none() {
            return turn.hold(&[node]).await;
        }
        // The leader accepts writes until it notices, so writes prove nothing here.
        let moved = eventually("leadership to leave the full disk", || async {
            bed.leader()
                .filter(|&leader| leader != node)
                .map(drop)
                .context("it has not")
        });
        turn.during(&[node], moved).await
    }
}

/// With every disk full, the leader stays, refuses writes, and serves reads and deletes.
async fn fill_all(turn: &mut Turn<'_>) -> anyhow::Result<()> {
    const PATH: &str = "kv/all-full";
    let (bed, nodes) = (turn.bed, turn.ranking().await?);
    bed.provision(Request::put(PATH, json!({"value": 1})))
        .await?;
    // The leader's disk comes last, or it would rightly hand over.
    let disks = nodes.iter().rev().flat_map(|&node| &bed.nodes[node].disk);
    let fill = || {
        disks
            .map(|disk| disk.file_system.fill())
            .collect::<Result<Vec<_>, _>>()
    };
    let _ballast = block_in_place(fill).context(Skipped)?;
    let role = bed.nodes[nodes[0]].role();
    turn.during(&nodes, async {
        sleep(Duration::from_secs(10)).await;
        let message = "leadership moved although every disk is full".to_owned();
        ensure!(bed.nodes[nodes[0]].role() == role, Stuck(message));
        for (request, status) in [
            (Request::put("kv/refused", json!({"value": 1})), 507),
            (Request::get(PATH), 200),
            (Request::delete(PATH), 204),
            (Request::get(PATH), 404),
        ] {
            let reply = bed.send(nodes[0], request.patient()).await?;
            let message = format!("expected status {status} with every disk full, got {reply}");
            ensure!(reply.status == status, Stuck(message));
        }
        Ok(())
    })
    .await
}
