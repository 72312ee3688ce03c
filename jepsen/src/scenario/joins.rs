//! Two nodes join at once while the cluster is cut in two, while one of them is
//! cut off, and while its leader dies; then they are removed, and join again
//! over what they have. In namespaces.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Args;

use crate::cluster::{Cluster, ClusterArguments, await_health, await_some, start_listening};
use crate::network::Network;
use crate::process::Process;
use crate::{Verdict, api};

/// Arguments of `jepsen joins`.
#[derive(Args)]
pub struct JoinsArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Rounds per fault type.
    #[arg(long, default_value_t = 2)]
    rounds: u32,
}

const MEMBERS: usize = 3;
const JOINERS: usize = 2;
const LIMIT: Duration = Duration::from_secs(60);
/// Long enough for another leader.
const TROUBLE: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug)]
enum Trouble {
    /// The leader is cut off from the other members, and the newcomers reach
    /// both sides.
    LeaderCutOff,
    /// The first newcomer does not reach the leader, nor the leader it.
    JoinerCutOff,
    /// The leader dies when the newcomers hold its challenge.
    LeaderKilled,
}

/// Runs `jepsen joins`.
///
/// # Errors
/// No root; or a node did not get where it has to get.
pub async fn run(arguments: JoinsArguments) -> anyhow::Result<Verdict> {
    // Before the cluster: processes end before their namespaces go.
    let network = Network::create(MEMBERS + JOINERS)?;
    let placements = (0..MEMBERS).map(|node| network.placement(node)).collect();
    let mut cluster = Cluster::form_at(&arguments.cluster, placements).await?;
    let mut joiners = Vec::new();
    for number in 0..JOINERS {
        let mut joiner = Process::prepare(
            &format!("j{}", number + 1),
            cluster.node(0).program(),
            cluster.directory(),
            None,
            network.placement(MEMBERS + number),
        )?;
        start_listening(&mut joiner).await?;
        joiners.push(joiner);
    }
    for round in 1..=arguments.rounds {
        for trouble in [
            Trouble::LeaderCutOff,
            Trouble::JoinerCutOff,
            Trouble::LeaderKilled,
        ] {
            let since = Instant::now();
            if let Err(error) = join_in(trouble, &mut cluster, &network, &mut joiners).await {
                println!("VIOLATION {trouble:?} {round}: {error:#}");
                for joiner in &joiners {
                    println!("{} logs:\n{}", joiner.name(), joiner.log_tail(15));
                }
                return Ok(Verdict::Invalid);
            }
            let seconds = since.elapsed().as_secs_f64();
            println!("{trouble:?} {round}: both are members, once each; {seconds:.1} s");
            remove(&cluster, &mut joiners).await?;
        }
    }
    Ok(Verdict::Valid)
}

async fn join_in(
    trouble: Trouble,
    cluster: &mut Cluster,
    network: &Network,
    joiners: &mut [Process],
) -> anyhow::Result<()> {
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % MEMBERS;
    let targets = [leader, follower].map(|node| cluster.node(node).address());
    let addresses: Vec<SocketAddr> = joiners.iter().map(Process::address).collect();
    let shares = cluster.shares().to_vec();
    match trouble {
        Trouble::LeaderCutOff => {
            for other in (0..MEMBERS).filter(|other| *other != leader) {
                network.cut_both(leader, other)?;
            }
        }
        Trouble::JoinerCutOff => network.cut_both(leader, MEMBERS)?,
        Trouble::LeaderKilled => {
            for address in &addresses {
                api::join(*address, targets[1]).await?;
            }
            cluster.node_mut(leader).kill();
        }
    }
    // The one that is told of the leader cannot join before it is back.
    let told = match trouble {
        Trouble::LeaderCutOff => targets,
        _ => [targets[1]; JOINERS],
    };
    let joined = async {
        tokio::try_join!(
            join(addresses[0], told[0], &shares),
            join(addresses[1], told[1], &shares),
        )
    };
    let healed = async {
        tokio::time::sleep(TROUBLE).await;
        network.heal()?;
        match trouble {
            Trouble::LeaderKilled => cluster.restart(leader).await,
            _ => Ok(()),
        }
    };
    tokio::try_join!(joined, healed)?;
    for joiner in joiners.iter_mut() {
        await_health(joiner, &[429, 200]).await?;
    }
    check(cluster, &addresses).await
}

/// Tells a node to join, and gives it the shares, until it serves.
async fn join(address: SocketAddr, target: SocketAddr, shares: &[String]) -> anyhow::Result<()> {
    await_some(&format!("{address} to join"), LIMIT, async || {
        if matches!(api::health(address).await, Some(200 | 429)) {
            return Ok(());
        }
        api::join(address, target).await?;
        api::unseal(address, shares).await?;
        match api::health(address).await {
            Some(200 | 429) => Ok(()),
            other => bail!("health {other:?} after the last share"),
        }
    })
    .await
}

/// All nodes come to name the same voters, everybody once.
async fn check(cluster: &Cluster, joiners: &[SocketAddr]) -> anyhow::Result<()> {
    let mut nodes = cluster.addresses();
    nodes.extend(joiners);
    for address in &nodes {
        let what = format!("{address} to name {} voters", nodes.len());
        let voters = await_some(&what, LIMIT, async || {
            let voters = api::voters(*address, cluster.token()).await?;
            if voters.len() < nodes.len() {
                bail!("it names {voters:?}");
            }
            Ok(voters)
        })
        .await?;
        let once: BTreeSet<&String> = voters.iter().collect();
        if once.len() != nodes.len() || voters.len() != nodes.len() {
            bail!("{address} names {voters:?}");
        }
    }
    Ok(())
}

async fn remove(cluster: &Cluster, joiners: &mut [Process]) -> anyhow::Result<()> {
    for joiner in joiners {
        await_some("the removal", LIMIT, async || {
            let leader = cluster.leader().await?;
            let address = cluster.node(leader).address();
            api::remove_peer(address, cluster.token(), joiner.name()).await
        })
        .await?;
        let known = await_health(joiner, &[530]).await;
        known.with_context(|| format!("{} does not know that it is removed", joiner.name()))?;
    }
    Ok(())
}
