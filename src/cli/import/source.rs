//! The OpenBao or Vault cluster that an import moves.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures_util::future::join_all;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{check_distinct, get};
use crate::cli::client::Client;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Each sealed active node of Vault costs an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// An active node that has lost its quorum steps down after 500 ms at the earliest.
const STANDBYS_TIMEOUT: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_millis(50);

#[derive(Serialize, Deserialize)]
pub(super) struct Source {
    pub address: String,
    pub seal_type: String,
    pub cluster_id: Value,
    /// How many unseal keys open it; zero under an auto seal.
    pub key_count: u64,
    pub nodes: Vec<Node>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Node {
    address: String,
    is_voter: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Active,
    Standby,
    Sealed,
    Unreachable,
}

impl Source {
    /// Checks that every member is reachable, and that the token may seal them.
    pub async fn discover(client: &Client) -> anyhow::Result<Self> {
        let status = get(client, "sys/seal-status").await?;
        ensure!(
            status["storage_type"] == "raft",
            "only raft storage has snapshots: use `holdfast operator migrate` for other storage"
        );
        ensure!(status["sealed"] != true, "it is sealed: unseal its nodes");
        let paths = serde_json::json!({"paths": ["sys/seal"]});
        let granted = client.call(Method::POST, "sys/capabilities-self", &paths);
        let granted = granted.await?["data"]["sys/seal"].take();
        let has = |name: &str| {
            granted
                .as_array()
                .is_some_and(|it| it.contains(&name.into()))
        };
        ensure!(
            has("root") || (has("sudo") && has("update")),
            "the token may not seal the source: use a root token"
        );
        let members = get(client, "sys/storage/raft/configuration").await?;
        let known = get(client, "sys/ha-status").await?;
        // A member that is sealed or down has no known API address.
        let address = |server: &Value| {
            let cluster_address = format!("https://{}", server["address"].as_str()?);
            let mut nodes = known["data"]["nodes"].as_array()?.iter();
            let node = nodes.find(|node| node["cluster_address"] == cluster_address)?;
            Some(node["api_address"].as_str()?.to_owned())
        };
        let node = |server: &Value| Node {
            address: address(server).unwrap_or_default(),
            is_voter: server["voter"] == true,
        };
        let servers = members["data"]["config"]["servers"].as_array();
        let seal_type = status["type"].as_str().unwrap_or_default().to_owned();
        let source = Self {
            address: client.address(),
            key_count: status["t"]
                .as_u64()
                .filter(|_| seal_type == "shamir")
                .unwrap_or(0),
            seal_type,
            cluster_id: status["cluster_id"].clone(),
            nodes: servers.into_iter().flatten().map(node).collect(),
        };
        check_distinct(source.nodes.iter().map(|node| &node.address))?;
        let states = source.states(client).await?;
        ensure!(
            !source.has_quorum(&states, |state| state == State::Unreachable),
            "too few of its nodes are reachable at their api_addr to seal it"
        );
        Ok(source)
    }

    pub async fn active(&self, client: &Client) -> anyhow::Result<Client> {
        let states = self.states(client).await?;
        let position = states.iter().position(|state| *state == State::Active);
        let position = position.context("the source has no reachable active node")?;
        client.at(&self.nodes[position].address)
    }

    /// Whether it has enough unsealed voters for an active node; `None` if too few answer.
    pub async fn serves(&self, client: &Client) -> anyhow::Result<Option<bool>> {
        let states = self.states(client).await?;
        let is_unsealed = |state| matches!(state, State::Active | State::Standby);
        let serves = self.has_quorum(&states, is_unsealed);
        let may_serve = self.has_quorum(&states, |state| state != State::Sealed);
        Ok((serves == may_serve).then_some(serves))
    }

    /// Waits for an active node, seals the standbys so that none takes over, and returns that node.
    /// Once no quorum is left, it returns the standbys that refused instead: those of Vault can be
    /// sealed only while they are active.
    pub async fn seal_standbys(
        &self,
        client: &Client,
    ) -> anyhow::Result<ControlFlow<Vec<String>, Client>> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while Instant::now() < deadline {
            let states = self.states(client).await?;
            let with = |wanted| -> Vec<String> {
                let nodes = self.nodes.iter().zip(&states);
                let nodes = nodes.filter(|(_, state)| **state == wanted);
                nodes.map(|(node, _)| node.address.clone()).collect()
            };
            let standbys = with(State::Standby);
            if let Some(active) = with(State::Active).first() {
                let nodes = standbys.iter().map(|address| client.at(address));
                let nodes: Vec<Client> = nodes.collect::<anyhow::Result<_>>()?;
                let sealing = join_all(nodes.iter().map(seal_node));
                let _ = tokio::time::timeout(STANDBYS_TIMEOUT, sealing).await;
                return Ok(ControlFlow::Continue(client.at(active)?));
            } else if !self.has_quorum(&states, |state| state != State::Sealed) {
                return Ok(ControlFlow::Break(standbys));
            }
            tokio::time::sleep(POLL).await;
        }
        bail!("failed to seal a majority of the source's voters")
    }

    fn has_quorum(&self, states: &[State], counts: impl Fn(State) -> bool) -> bool {
        let voters = self.nodes.iter().zip(states).filter(|(it, _)| it.is_voter);
        voters.clone().count() < 2 * voters.filter(|(_, state)| counts(**state)).count()
    }

    async fn states(&self, client: &Client) -> anyhow::Result<Vec<State>> {
        let state = async |node: &Node| {
            if node.address.is_empty() {
                return Ok(State::Unreachable);
            }
            // Another cluster may answer at that address, and must not get the token.
            let node = client.at(&node.address)?.with_token("");
            let health = node.exchange(Method::GET, "sys/health", &Value::Null);
            let health = tokio::time::timeout(PROBE_TIMEOUT, health).await;
            let json = health.ok().and_then(Result::ok).map(|reply| reply.json);
            let flag = |name| json.as_ref().and_then(|json| json[name].as_bool());
            let is_own = (json.as_ref()).is_some_and(|it| it["cluster_id"] == self.cluster_id);
            anyhow::Ok(match (flag("sealed"), flag("standby")) {
                (Some(true), _) => State::Sealed,
                _ if !is_own => State::Unreachable,
                (Some(false), Some(true)) => State::Standby,
                (Some(false), Some(false)) => State::Active,
                _ => State::Unreachable,
            })
        };
        join_all(self.nodes.iter().map(state))
            .await
            .into_iter()
            .collect()
    }
}

pub(super) async fn seal_node(node: &Client) -> anyhow::Result<Value> {
    node.call(Method::PUT, "sys/seal", &Value::Null).await
}

/// The last index in the node's log.
pub(super) async fn index(node: &Client) -> anyhow::Result<u64> {
    let index = get(node, "sys/leader").await?["raft_committed_index"].as_u64();
    index.context("the source did not report its Raft index")
}
