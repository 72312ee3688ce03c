//! Limits the bandwidth of links, so that heartbeats and pings wait behind data.

use anyhow::ensure;
use async_trait::async_trait;

use super::{Nemesis, Turn};
use crate::run::Options;

pub struct Bandwidth;

#[async_trait]
impl Nemesis for Bandwidth {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(1 < options.nodes, "it needs two nodes");
        Ok(vec!["follower", "leader"])
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let nodes = turn.aim(turn.mode).await?;
        let bytes_per_second = turn.rng.u32(40_000..200_000);
        let links = turn.links(|from, to| nodes.contains(&from) || nodes.contains(&to));
        let _throttle = turn.bed.network.throttle(links, bytes_per_second);
        turn.hold(&nodes).await
    }
}
