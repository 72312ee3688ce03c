//! Moves leadership on request. The successor does not wait for a read lease to expire.

use std::time::Duration;

use anyhow::ensure;
use async_trait::async_trait;
use serde_json::json;

use super::{Nemesis, Turn};
use crate::run::Options;
use crate::run::request::Request;

pub struct Transfer;

#[async_trait]
impl Nemesis for Transfer {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(1 < options.voters(), "it needs two voters");
        Ok(vec!["step-down", "named"])
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let ranking = turn.ranking().await?;
        let successor = json!({"server_id": turn.bed.nodes[ranking[1]].name});
        let request = match turn.mode {
            "named" => Request::put("sys/storage/raft/transfer-leader", successor),
            _ => Request::put("sys/step-down", json!({})),
        };
        // The old leader learns late that it has been replaced.
        let inbound = turn.links(|_, to| to == ranking[0]);
        let _delay = turn
            .bed
            .network
            .delay(inbound, Duration::from_millis(turn.rng.u64(..200)));
        turn.request(ranking[0], request).await
    }
}
