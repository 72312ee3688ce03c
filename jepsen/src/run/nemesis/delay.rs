//! Slows links down, so that nodes lag and responses arrive after newer requests.

use std::time::Duration;

use anyhow::ensure;
use async_trait::async_trait;

use super::{Nemesis, Turn, modes_if};
use crate::run::Options;

pub struct Delay;

#[async_trait]
impl Nemesis for Delay {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(1 < options.nodes, "it needs two nodes");
        Ok(modes_if([
            ("minority", 2 < options.nodes),
            ("follower", true),
            ("leader", true),
        ]))
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let nodes = turn.aim(turn.mode).await?;
        let delay = Duration::from_millis(turn.rng.u64(20..200));
        let _delay = turn
            .bed
            .network
            .delay(turn.links(|_, to| nodes.contains(&to)), delay);
        turn.hold(&nodes).await
    }
}
