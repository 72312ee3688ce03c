//! Cuts links between nodes. Clients still reach every node.

use std::time::Duration;

use anyhow::ensure;
use async_trait::async_trait;
use futures_util::FutureExt;
use tokio::time::sleep;

use super::{NO_QUORUM, Nemesis, Turn, modes_if};
use crate::run::Options;

/// Longer than the server waits for a read or a commit.
const OUTAGE: Duration = Duration::from_secs(11);

pub struct Partition;

#[async_trait]
impl Nemesis for Partition {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(1 < options.nodes, "it needs two nodes");
        Ok(modes_if([
            ("stale-leader", true),
            ("leader", true),
            ("reset", true),
            ("mid-commit", true),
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
            "mid-commit" => return strand_writes(turn).await,
            "stale-leader" => return deceive_leader(turn).await,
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

/// Isolates the leader, but keeps feeding it acknowledgements from before the cut.
///
/// After a plain cut, a leader steps down before its successor has written anything. Here
/// both are in office for about two seconds.
async fn deceive_leader(turn: &mut Turn<'_>) -> anyhow::Result<()> {
    let (network, leader) = (&turn.bed.network, turn.claim("leader").await?[0]);
    let inbound = turn.links(|_, to| to == leader);
    let _inbound = network.trickle(inbound, Duration::from_millis(150));
    // The backlog builds up.
    sleep(Duration::from_millis(1000)).await;
    let _outbound = network.cut(turn.links(|from, _| from == leader));
    turn.during(&[leader], sleep(Duration::from_secs(3)).map(Ok))
        .await
}

/// Isolates the leader with entries that only it holds, until its own timeouts expire.
async fn strand_writes(turn: &mut Turn<'_>) -> anyhow::Result<()> {
    let (network, leader) = (&turn.bed.network, turn.claim("leader").await?[0]);
    // On slow links, the cut finds many entries in transit.
    let _slow = network.delay(
        turn.links(|from, _| from == leader),
        Duration::from_millis(100),
    );
    sleep(Duration::from_millis(turn.rng.u64(500..1000))).await;
    let _cut = network.cut(turn.border(&[leader]));
    turn.during(&[leader], sleep(OUTAGE).map(Ok)).await
}
