//! The OpenBao or Vault cluster that an import moves.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures_util::future::join_all;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::get;
use crate::cli::client::Client;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Each sealed active node of Vault costs an election.
const SEALING_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(50);

#[derive(Serialize, Deserialize)]
pub(super) struct Source {
    pub address: String,
    pub seal_type: String,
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
        let node = |server: &Value| {
            let cluster_address = format!("https://{}", server["address"].as_str()?);
            let mut nodes = known["data"]["nodes"].as_array()?.iter();
            let node = nodes.find(|node| node["cluster_address"] == cluster_address)?;
            Some(Node {
                address: node["api_address"].as_str()?.to_owned(),
                is_voter: server["voter"] == true,
            })
        };
        let servers = members["data"]["config"]["servers"].as_array();
        // A member that is sealed or down has no known API address.
        let unknown = |server: &Value| Node {
            address: String::new(),
            is_voter: server["voter"] == true,
        };
        let servers = servers.into_iter().flatten();
        let seal_type = status["type"].as_str().unwrap_or_default().to_owned();
        let source = Self {
            address: client.address(),
            key_count: status["t"]
                .as_u64()
                .filter(|_| seal_type == "shamir")
                .unwrap_or(0),
            seal_type,
            nodes: (servers.map(|it| node(it).unwrap_or_else(|| unknown(it)))).collect(),
        };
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

    /// Whether it has an active node, or enough unsealed voters to elect one.
    pub async fn serves(&self, client: &Client) -> anyhow::Result<bool> {
        let states = self.states(client).await?;
        Ok(self.has_quorum(&states, |state| {
            matches!(state, State::Active | State::Standby)
        }))
    }

    /// Seals nodes until no quorum is left. Returns the standbys that refuse: those of Vault can
    /// be sealed only while they are active.
    pub async fn seal(&self, client: &Client) -> anyhow::Result<Vec<&str>> {
        let (deadline, mut last_error) = (Instant::now() + SEALING_TIMEOUT, None);
        // Standbys go first, so that none takes over.
        for wanted in [State::Standby, State::Active].into_iter().cycle() {
            let states = self.states(client).await?;
            let with = |wanted| {
                let nodes = self.nodes.iter().zip(&states);
                let nodes = nodes.filter(move |(_, state)| **state == wanted);
                nodes.map(|(node, _)| node.address.as_str())
            };
            let may_serve = self.has_quorum(&states, |state| state != State::Sealed);
            if !may_serve && !states.contains(&State::Active) {
                return Ok(with(State::Standby).collect());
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
            let node = client.at(&node.address)?;
            let health = node.exchange(Method::GET, "sys/health", &Value::Null);
            let health = tokio::time::timeout(PROBE_TIMEOUT, health).await;
            let json = health.ok().and_then(Result::ok).map(|reply| reply.json);
            let flag = |name| json.as_ref().and_then(|json| json[name].as_bool());
            anyhow::Ok(match (flag("sealed"), flag("standby")) {
                (Some(true), _) => State::Sealed,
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
