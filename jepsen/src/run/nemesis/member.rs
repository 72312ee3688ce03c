//! Changes the membership, and then restores the planned one.

use anyhow::ensure;
use async_trait::async_trait;
use rustix::process::Signal;

use super::{Nemesis, Turn, modes_if};
use crate::run::Options;

pub struct Member;

#[async_trait]
impl Nemesis for Member {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(1 < options.nodes, "it needs two nodes");
        let voters = options.voters();
        Ok(modes_if([
            ("replace", true),
            ("remove", true),
            ("wipe", 2 < voters),
            ("address", true),
            ("demote", 1 < voters),
            ("promote", voters < options.nodes),
        ]))
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let bed = turn.bed;
        let role = match turn.mode {
            "promote" => "non-voter",
            _ if bed.options.voters() == 1 => "non-voter",
            _ if turn.rng.u8(..3) == 0 => "leader",
            "demote" => "voter",
            _ => "any",
        };
        turn.claim_voters().await?;
        let node = turn.claim(role).await?[0];
        match turn.mode {
            "promote" | "demote" => bed.change(turn.mode, node).await?,
            "remove" | "replace" => bed.change("remove-peer", node).await?,
            _ => bed.nodes[node].stop(Signal::KILL).await?,
        }
        turn.hold(&[node]).await?;
        match turn.mode {
            "promote" => bed.change("demote", node).await,
            "demote" => bed.change("promote", node).await,
            "address" => {
                bed.assign_address(node)?;
                bed.revive(node).await
            }
            // The node rejoins with its old data.
            "remove" => {
                bed.await_removed(node).await?;
                bed.join(node).await
            }
            // After `wipe`, the configuration still lists the node's previous incarnation.
            _ => {
                bed.nodes[node].wipe().await?;
                bed.join(node).await
            }
        }
    }
}
