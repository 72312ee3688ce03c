//! Kills nodes with SIGKILL and restarts them. The page cache survives; see `power`.

use async_trait::async_trait;
use futures_util::future::try_join_all;
use rustix::process::Signal;

use super::{NO_QUORUM, Nemesis, Turn, modes_if};
use crate::run::Options;

pub struct Kill;

#[async_trait]
impl Nemesis for Kill {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        Ok(modes_if([
            ("leader", true),
            ("all", true),
            ("follower", 1 < options.nodes),
            ("minority", 2 < options.nodes),
            (NO_QUORUM, 1 < options.nodes && !options.is_ha_only()),
        ]))
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let (bed, nodes) = (turn.bed, turn.claim(turn.mode).await?);
        for &node in &nodes {
            bed.nodes[node].terminate(Signal::KILL)?;
        }
        turn.hold(&nodes).await?;
        try_join_all(nodes.iter().map(|&node| bed.nodes[node].stop(Signal::KILL))).await?;
        bed.revive_all(&nodes).await
    }
}
