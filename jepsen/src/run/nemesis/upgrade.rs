//! Restarts a node with the other of two releases.
//!
//! The first node keeps the old release. The cluster must therefore never use a format that
//! the old release cannot read, and every node can go back.

use anyhow::{Context, ensure};
use async_trait::async_trait;
use rustix::process::Signal;

use super::{Nemesis, Skipped, Turn};
use crate::run::Options;

pub struct Upgrade;

#[async_trait]
impl Nemesis for Upgrade {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(options.old_server.is_some(), "it needs --old-server");
        ensure!(1 < options.nodes, "it needs two nodes");
        Ok(vec!["follower", "leader", "any"])
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let (bed, position) = (turn.bed, turn.claim(turn.mode).await?[0]);
        ensure!(position != 0, Skipped);
        let (node, new) = (&bed.nodes[position], &bed.server.program);
        let old = bed.options.old_server.as_ref().context("no old server")?;
        let next = if node.process().program() == old {
            new
        } else {
            old
        };
        turn.during(&[position], async {
            node.stop(Signal::TERM).await?;
            node.process().set_program(next);
            bed.revive(position).await
        })
        .await
    }
}
