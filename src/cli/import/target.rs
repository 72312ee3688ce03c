//! The Holdfast cluster that an import replaces: an unsealed cluster, or one uninitialized node.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Keys, check_distinct, get, inventory, mounts};
use crate::cli::client::Client;

const BUILT_IN: [&str; 4] = ["auth/token/", "cubbyhole/", "identity/", "sys/"];
const TIMEOUT: Duration = Duration::from_secs(60);
const ROTATIONS_MAX: usize = 8;
const ROTATION_ATTEMPTS: usize = 3;
const ROTATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
pub(super) struct Target {
    pub address: String,
    pub seal_type: String,
    /// The API addresses. An empty one stands for `address`.
    pub nodes: Vec<String>,
    /// The mounts that an operator enabled.
    pub mounts: Vec<String>,
    /// Before the import; `Null` if it was not initialized.
    pub cluster_id: Value,
}

impl Target {
    pub async fn discover(client: &Client) -> anyhow::Result<Self> {
        let status = get(client, "sys/seal-status").await?;
        ensure!(
            status["holdfast_version"].is_string(),
            "{} is not a Holdfast server: set -address or BAO_ADDR to the target",
            client.address()
        );
        let mut target = Self {
            address: client.address(),
            seal_type: status["type"].as_str().unwrap_or_default().to_owned(),
            nodes: vec![String::new()],
            mounts: Vec::new(),
            cluster_id: status["cluster_id"].clone(),
        };
        if status["initialized"] == false {
            return Ok(target);
        }
        let listed = inventory(client).await?;
        let paths = listed["mounts"]
            .as_object()
            .into_iter()
            .flat_map(|it| it.keys());
        target.mounts = paths
            .filter(|it| !BUILT_IN.contains(&it.as_str()))
            .cloned()
            .collect();
        // Only the active node has heard from every member.
        let leader = get(client, "sys/leader").await?;
        let member = async |address: &Value| {
            let node = client.at(address.as_str().unwrap_or_default())?;
            let seen = get(&node.with_token(""), "sys/seal-status").await?;
            ensure!(
                seen["cluster_id"] == status["cluster_id"] && seen["sealed"] == false,
                "{address} is sealed or belongs to another cluster"
            );
            Ok(node)
        };
        let reachable = "every node must be unsealed and reachable at its api_addr, or removed";
        let active = member(&leader["leader_address"]).await.context(reachable)?;
        let members = get(&active, "sys/ha-status").await?;
        target.nodes.clear();
        for node in members["data"]["nodes"].as_array().into_iter().flatten() {
            let checked = member(&node["api_address"]).await;
            checked.with_context(|| format!("{reachable}; {} is not", node["hostname"]))?;
            let address = node["api_address"].as_str().unwrap_or_default();
            target.nodes.push(address.to_owned());
        }
        check_distinct(target.nodes.iter())?;
        Ok(target)
    }

    /// Whether a restore may have taken effect. It seals the nodes, but so does a restart.
    pub async fn is_replaced(&self, client: &Client) -> anyhow::Result<bool> {
        let status = get(client, "sys/seal-status").await?;
        let is_other = status["sealed"] == true || status["cluster_id"] != self.cluster_id;
        Ok(status["initialized"] == true && is_other)
    }

    /// Returns when every node is sealed, or accepts the token of `client`, which is the source's.
    pub async fn await_restore(&self, client: &Client, keys: &Keys) -> anyhow::Result<()> {
        let nodes = self.clients(client)?;
        try_join_all(nodes.iter().map(|node| settle(node, !keys.is_empty()))).await?;
        Ok(())
    }

    /// Returns when every node accepts the token of `client`.
    pub async fn unseal(&self, client: &Client, keys: &Keys) -> anyhow::Result<()> {
        let open = async |node: &Client| {
            if settle(node, !keys.is_empty()).await?
                && let Err(error) = unseal(node, keys).await
                // An operator, or the last request of an interrupted run, may have unsealed it.
                && get(node, "sys/seal-status").await.unwrap_or_default()["sealed"] != false
            {
                return Err(error);
            }
            settle(node, false).await
        };
        try_join_all(self.clients(client)?.iter().map(open)).await?;
        Ok(())
    }

    pub fn clients(&self, client: &Client) -> anyhow::Result<Vec<Client>> {
        let at = |address: &String| match address.as_str() {
            "" => Ok(client.clone()),
            address => client.at(address),
        };
        self.nodes.iter().map(at).collect()
    }
}

/// Rotates the static roles that are due. The source may have set another password in the database
/// after its last snapshot, and the target would serve the old one until its own rotation.
pub(super) async fn rotate_due_passwords(client: &Client) -> anyhow::Result<()> {
    let mut rotations = Vec::new();
    for (path, mount) in mounts(client).await? {
        if mount["type"] == "database" {
            let list = format!("{}static-roles?list=true", encoded(&path));
            let listed = client.exchange(Method::GET, &list, &Value::Null).await?;
            let names = listed.json["data"]["keys"].as_array().into_iter().flatten();
            for name in names.filter_map(Value::as_str) {
                rotations.push(rotate_if_due(client, path.clone(), name.to_owned()));
            }
        }
    }
    let all = stream::iter(rotations).buffer_unordered(ROTATIONS_MAX);
    let all = tokio::time::timeout(ROTATION_TIMEOUT, all.collect::<Vec<_>>()).await;
    all.context("a database is not responding")?
        .into_iter()
        .collect()
}

async fn rotate_if_due(client: &Client, mount: String, role: String) -> anyhow::Result<()> {
    let [read, rotate] = ["static-creds", "rotate-role"].map(|it| format!("{mount}{it}/{role}"));
    let mut outcome = Ok(());
    // An attempt fails if it meets the target's own rotation.
    for _ in 0..ROTATION_ATTEMPTS {
        let found = (client.exchange(Method::GET, &encoded(&read), &Value::Null)).await?;
        // The source rounds its due times down to whole seconds.
        if !matches!(found.json["data"]["ttl"].as_u64(), Some(0 | 1)) {
            return Ok(());
        }
        let rotated = (client.call(Method::POST, &encoded(&rotate), &Value::Null)).await;
        outcome = rotated.map(drop);
        if outcome.is_ok() {
            break;
        }
        tokio::time::sleep(10 * POLL).await;
    }
    outcome.context(rotate)
}

fn encoded(path: &str) -> String {
    let encoded = utf8_percent_encode(path, NON_ALPHANUMERIC);
    encoded.to_string().replace("%2F", "/")
}

/// Waits until the node accepts the token, or `may_be_sealed` and is. Returns whether it is sealed.
async fn settle(node: &Client, may_be_sealed: bool) -> anyhow::Result<bool> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let Err(error) = get(node, "auth/token/lookup-self").await else {
            return Ok(false);
        };
        let status = get(node, "sys/seal-status").await.unwrap_or_default();
        if may_be_sealed && status["sealed"] == true {
            return Ok(true);
        } else if deadline <= Instant::now() {
            return Err(error.context("a node of the target does not serve the source's data"));
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn unseal(node: &Client, keys: &Keys) -> anyhow::Result<()> {
    let shares = keys.iter().map(|key| json!({"key": key.as_str()}));
    for body in std::iter::once(json!({"reset": true})).chain(shares) {
        let sent = node.call(Method::PUT, "sys/unseal", &body).await;
        sent.with_context(|| {
            format!(
                "unseal {} (if it restarted before the restore, unseal it with its own keys)",
                node.address()
            )
        })?;
    }
    Ok(())
}
