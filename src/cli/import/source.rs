//! The OpenBao or Vault cluster that an import moves.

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
const SEALING_TIMEOUT: Duration = Duration::from_secs(120);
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

    /// Seals nodes until no quorum is left. Returns the standbys that refuse: those of Vault can
    /// be sealed only while they are active. Returns `None`, and leaves the active node unsealed,
    /// if its log has moved past `expected`.
    pub async fn seal(
        &self,
        client: &Client,
        mut expected: Option<u64>,
    ) -> anyhow::Result<Option<Vec<&str>>> {
        let (deadline, mut last_error) = (Instant::now() + SEALING_TIMEOUT, None);
        // Standbys go first, so that none takes over.
        for wanted in [State::Standby, State::Active].into_iter().cycle() {
            let states = self.states(client).await?;
            let with = |wanted| {
                let nodes = self.nodes.iter().zip(&states);
                let nodes = nodes.filter(move |(_, state)| **state == wanted);
                nodes.map(|(node, _)| node.address.as_str())
            };
            // Only the first active node is compared, because an election moves the index too.
            if let (State::Active, Some(active)) = (wanted, with(State::Active).next())
                && let Some(expected) = expected.take()
                && index(&client.at(active)?)
                    .await
                    .is_ok_and(|it| it != expected)
            {
                return Ok(None);
            }
            let may_serve = self.has_quorum(&states, |state| state != State::Sealed);
            if !may_serve && !states.contains(&State::Active) {
                return Ok(Some(with(State::Standby).collect()));
            } else if deadline <= Instant::now() {
                break;
            }
            let seal = async |address| {
                let node = client.at(address)?;
                node.call(Method::PUT, "sys/seal", &Value::Null).await
            };
            let errors = join_all(with(wanted).map(seal)).await;
            if wanted == State::Active {
                last_error = errors.into_iter().find_map(Result::err).or(last_error);
                tokio::time::sleep(POLL).await;
            }
        }
        let reason = last_error.map_or_else(String::new, |error| format!(": {error:#}"));
        bail!("failed to seal a majority of the source's voters{reason}")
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

/// The commit index of the active node.
pub(super) async fn index(active: &Client) -> anyhow::Result<u64> {
    let leader = get(active, "sys/leader").await?;
    let index = leader["raft_committed_index"].as_u64();
    let index = index.filter(|_| leader["is_self"] == true);
    index.context("the source's active node has changed")
}
