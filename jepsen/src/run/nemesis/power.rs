//! Cuts the power: nodes die and lose whatever no fsync had covered.
//!
//! The disks stop a moment before the processes do. A correct node acknowledges nothing new
//! in between, while one that responds before its fsync loses every such write.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use rustix::process::Signal;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::{Nemesis, Turn, modes_if};
use crate::loop_disk::Frozen;
use crate::run::Options;
use crate::run::testbed::{Disk, Equipment};

pub struct Power;

#[async_trait]
impl Nemesis for Power {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        Disk::probe()?;
        Ok(modes_if([
            ("all", true),
            ("leader", true),
            ("follower", 1 < options.nodes),
        ]))
    }

    fn equip(&self, equipment: &mut Equipment) {
        equipment.disks = true;
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let (bed, nodes) = (turn.bed, turn.claim(turn.mode).await?);
        let disks: Vec<_> = nodes
            .iter()
            .flat_map(|&node| &bed.nodes[node].disk)
            .collect();
        let outage = async {
            let stopped = block_in_place(|| stop_together(&disks))?;
            sleep(Duration::from_millis(300)).await;
            for &node in &nodes {
                bed.nodes[node].terminate(Signal::KILL)?;
            }
            // A process that waits for its disk dies only when the device continues.
            for (disk, stopped) in disks.iter().zip(stopped) {
                block_in_place(|| disk.save(stopped))?;
            }
            try_join_all(nodes.iter().map(|&node| bed.nodes[node].stop(Signal::KILL))).await?;
            block_in_place(|| disks.iter().try_for_each(|disk| disk.roll_back()))
        };
        turn.during(&nodes, outage).await?;
        bed.revive_all(&nodes).await
    }
}

/// A disk that stopped later would hold the writes that the others lose.
fn stop_together(disks: &[&Disk]) -> anyhow::Result<Vec<Frozen>> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(disks.iter().map(|disk| scope.spawn(|| disk.stop_device())));
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}
