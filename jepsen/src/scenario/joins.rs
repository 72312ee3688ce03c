//! Two nodes join at once while the cluster is cut in two, while one of them is
//! cut off, and while its leader dies; then they are removed, and join again
//! over what they have. In namespaces.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use futures_util::future::try_join_all;

use crate::Verdict;
use crate::run::testbed::{ACTIVE, ClusterArguments, STANDBY, Testbed, Wiring, within};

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
const JOINERS: Range<usize> = MEMBERS..MEMBERS + 2;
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
    let bed = arguments.cluster.prepare(JOINERS.end, Wiring::Namespaces)?;
    bed.form_first(MEMBERS).await?;
    try_join_all(JOINERS.map(|joiner| bed.start(joiner))).await?;
    for round in 1..=arguments.rounds {
        for trouble in [
            Trouble::LeaderCutOff,
            Trouble::JoinerCutOff,
            Trouble::LeaderKilled,
        ] {
            let since = Instant::now();
            if let Err(error) = join_in(trouble, &bed).await {
                println!("VIOLATION {trouble:?} {round}: {error:#}");
                for joiner in &bed.nodes[JOINERS] {
                    println!("{} logs:\n{}", joiner.name, joiner.process().log_tail(15));
                }
                return Ok(Verdict::Invalid);
            }
            let seconds = since.elapsed().as_secs_f64();
            println!("{trouble:?} {round}: both are members, once each; {seconds:.1} s");
            for joiner in JOINERS {
                bed.change("remove-peer", joiner).await?;
                bed.await_removed(joiner).await?;
            }
        }
    }
    Ok(Verdict::Valid)
}

async fn join_in(trouble: Trouble, bed: &Testbed) -> anyhow::Result<()> {
    let network = bed.namespaces.as_ref().context("no namespaces")?;
    let leader = bed.active().await?;
    let follower = (leader + 1) % MEMBERS;
    let mut contacts = [follower; 2];
    match trouble {
        Trouble::LeaderCutOff => {
            for other in (0..MEMBERS).filter(|other| *other != leader) {
                network.cut_both(leader, other)?;
            }
            // This joiner cannot join before the leader is back.
            contacts[0] = leader;
        }
        Trouble::JoinerCutOff => network.cut_both(leader, JOINERS.start)?,
        Trouble::LeaderKilled => {
            for joiner in JOINERS {
                bed.request_join(joiner, follower).await?;
            }
            bed.nodes[leader].process().kill();
        }
    }
    let joined = try_join_all(JOINERS.zip(contacts).map(async |(joiner, via)| {
        let what = format!("{} to join", bed.nodes[joiner].name);
        within(LIMIT, &what, || bed.try_join(joiner, via)).await
    }));
    let healed = async {
        tokio::time::sleep(TROUBLE).await;
        network.heal()?;
        match trouble {
            Trouble::LeaderKilled => bed.restart(leader, &[ACTIVE, STANDBY]).await,
            _ => Ok(()),
        }
    };
    tokio::try_join!(joined, healed)?;
    for joiner in &bed.nodes[JOINERS] {
        joiner.await_health(&[ACTIVE, STANDBY]).await?;
    }
    check(bed).await
}

/// All nodes come to name the same voters, everybody once.
async fn check(bed: &Testbed) -> anyhow::Result<()> {
    let names: Vec<_> = bed.nodes.iter().map(|node| node.name.clone()).collect();
    for (node, name) in names.iter().enumerate() {
        let what = format!("{name} to name {} voters", names.len());
        let voters = within(LIMIT, &what, || async {
            let voters = bed.read_membership(node).await.context("no quorum")?.voters;
            ensure!(names.len() <= voters.len(), "it names {voters:?}");
            Ok(voters)
        })
        .await?;
        ensure!(voters == names, "{name} names {voters:?}");
    }
    Ok(())
}
