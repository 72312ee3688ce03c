//! Rotates keys, which nodes that are down or cut off must pick up later.

use async_trait::async_trait;
use serde_json::json;

use super::{Nemesis, Turn};
use crate::run::Options;
use crate::run::request::Request;

pub struct Rotate;

#[async_trait]
impl Nemesis for Rotate {
    fn modes(&self, _options: &Options) -> anyhow::Result<Vec<&'static str>> {
        Ok(vec!["barrier", "peer-tls"])
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let path = match turn.mode {
            "barrier" => "sys/rotate",
            _ => "sys/storage/raft/keyring/rotate",
        };
        let node = turn.leader().await?;
        turn.request(node, Request::put(path, json!({}))).await
    }
}
