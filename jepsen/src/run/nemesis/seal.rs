//! Seals a node under load and unseals it, which restarts Raft within one process.

use async_trait::async_trait;
use serde_json::json;

use super::{Nemesis, Skipped, Turn};
use crate::run::Options;
use crate::run::request::Request;

pub struct Seal;

#[async_trait]
impl Nemesis for Seal {
    fn modes(&self, _options: &Options) -> anyhow::Result<Vec<&'static str>> {
        Ok(vec!["leader"])
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let (bed, node) = (turn.bed, turn.claim(turn.mode).await?[0]);
        let outcome = match bed.call(node, Request::put("sys/seal", json!({}))).await {
            Ok(_) => turn.hold(&[node]).await,
            Err(_) => Err(Skipped.into()),
        };
        bed.revive(node).await?;
        outcome
    }
}
