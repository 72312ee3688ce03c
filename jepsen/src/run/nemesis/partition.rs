//! Cuts links between nodes. Clients still reach every node.

use std::time::Duration;

use anyhow::ensure;
use async_trait::async_trait;
use tokio::time::sleep;

use super::{NO_QUORUM, Nemesis, Turn, modes_if};
use crate::run::Options;

pub struct Partition;

#[async_trait]
impl Nemesis for Partition {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(1 < options.nodes, "it needs two nodes");
        Ok(modes_if([
            ("leader", true),
            ("reset", true),
            ("one-way", true),
            ("deaf-leader", true),
            ("minority", 2 < options.nodes),
            ("bridge", 2 < options.nodes),
            ("ring", 3 < options.nodes),
            (NO_QUORUM, !options.is_ha_only()),
        ]))
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let (nodes, links) = match turn.mode {
            "reset" => return lose_responses(turn).await,
            "deaf-leader" => {
                let leader = turn.leader().await?;
                (vec![leader], turn.links(|_, to| to == leader))
            }
            "one-way" => {
                let (node, is_mute) = (turn.aim("any").await?[0], turn.rng.bool());
                (
                    vec![node],
                    turn.links(|from, to| node == if is_mute { from } else { to }),
                )
            }
            // Only one follower reaches a quorum. Of five voters, one is cut off entirely.
            "bridge" => {
                let ranking = turn.ranking().await?;
                let lost = (5 <= turn.bed.options.voters()).then(|| ranking[2]);
                let mut links = turn.links(|from, to| from != ranking[1] && to != ranking[1]);
                links.extend(turn.border(lost.as_slice()));
                (vec![ranking[1]], links)
            }
            // Each node reaches its two neighbors, so no two nodes see the same cluster.
            "ring" => {
                let mut places = Vec::from_iter(turn.bed.all());
                turn.rng.shuffle(&mut places);
                let far = 2..places.len() - 1;
                let links = turn.links(|from, to| far.contains(&places[from].abs_diff(places[to])));
                (turn.bed.all().collect(), links)
            }
            role => {
                let side = turn.aim(role).await?;
                let links = turn.border(&side);
                (side, links)
            }
        };
        let _cut = turn.bed.network.cut(links);
        turn.hold(&nodes).await
    }
}

/// Lets forwarded requests execute, withholds the responses and breaks the connections. A
/// standby must neither repeat such a request nor report it as refused.
async fn lose_responses(turn: &mut Turn<'_>) -> anyhow::Result<()> {
    let (network, ranking) = (&turn.bed.network, turn.ranking().await?);
    let resets = async {
        for &standby in ranking[1..].iter().cycle().take(8) {
            let cut = network.cut(vec![(ranking[0], standby)]);
            sleep(Duration::from_millis(200)).await;
            network.reset(standby);
            drop(cut);
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    };
    turn.during(&ranking[1..], resets).await
}
