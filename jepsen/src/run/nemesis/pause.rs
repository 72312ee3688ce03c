//! Suspends nodes with SIGSTOP, as a VM migration or heavy swapping would.
//!
//! A resumed leader finds requests in its sockets that are newer than its successor's writes.

use std::time::Duration;

use async_trait::async_trait;
use rustix::process::Signal;
use tokio::time::sleep;

use super::{Nemesis, Turn, modes_if};
use crate::run::Options;

pub struct Pause;

#[async_trait]
impl Nemesis for Pause {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        Ok(modes_if([
            ("leader", true),
            ("follower", 1 < options.nodes),
            ("stutter", true),
        ]))
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let role = if turn.mode == "stutter" {
            "any"
        } else {
            turn.mode
        };
        let (bed, nodes) = (turn.bed, turn.claim(role).await?);
        let signal = |signal| bed.nodes[nodes[0]].process().signal(signal);
        if turn.mode == "stutter" {
            // Short pauses widen the races between a node's threads without causing an election.
            let stutter = async {
                for _ in 0..20 {
                    signal(Signal::STOP);
                    sleep(Duration::from_millis(95)).await;
                    signal(Signal::CONT);
                    sleep(Duration::from_millis(5)).await;
                }
                Ok(())
            };
            return turn.during(&nodes, stutter).await;
        }
        signal(Signal::STOP);
        // The node resumes a moment before its peers can tell it what it has missed.
        let _cut = bed.network.cut(turn.links(|_, to| to == nodes[0]));
        turn.hold(&nodes).await?;
        signal(Signal::CONT);
        sleep(Duration::from_millis(200)).await;
        Ok(())
    }
}
