//! What an operator does: form the cluster, bring nodes back and change the membership.
//!
//! Other faults are in effect meanwhile, so each procedure repeats until it succeeds.
//! Every membership change and configuration read goes into the history.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use jepsen::store::Membership;
use serde_json::{Value, json};
use tokio::sync::MutexGuard;

use super::node::{ACTIVE, LIFECYCLE_TIMEOUT, REMOVED, STANDBY, UNINITIALIZED};
use super::{Credentials, Stuck, Testbed, eventually};
use crate::client::Reply;
use crate::run::request::{Invocation, Request};

impl Testbed {
    /// Starts the nodes, joins them and mounts KV version 1 at `kv/`.
    pub async fn form(&self) -> anyhow::Result<()> {
        self.form_first(self.nodes.len()).await
    }

    /// As [`Testbed::form`], with only the first `count` nodes.
    pub async fn form_first(&self, count: usize) -> anyhow::Result<()> {
        if let Some(database) = &self.database {
            database.start().await?;
        }
        self.start(0).await?;
        let init = Request::put(
            "sys/init",
            json!({"secret_shares": 1, "secret_threshold": 1}),
        );
        let mut keys = self.nodes[0].call(init.timeout(LIFECYCLE_TIMEOUT)).await?;
        let credentials = Credentials {
            shares: serde_json::from_value(keys["keys_base64"].take())?,
            root_token: serde_json::from_value(keys["root_token"].take())?,
        };
        self.credentials.get_or_init(|| credentials);
        self.revive(0).await?;
        if !self.options.uses_server_defaults {
            let autopilot = json!({
                "server_stabilization_time": "1s",
                "last_contact_threshold": "3s",
                "disable_upgrade_migration": true,
            });
            self.provision(Request::put(
                "sys/storage/raft/autopilot/configuration",
                autopilot,
            ))
            .await?;
        }
        self.provision(Request::put("sys/mounts/kv", json!({"type": "kv"})))
            .await?;
        try_join_all((1..count).map(|node| self.join(node))).await?;
        for number in 0..self.options.large_writes {
            let body = json!({"value": "x".repeat(512 << 10)});
            self.provision(Request::put(format!("kv/large/{}", number % 8), body))
                .await?;
        }
        Ok(())
    }

    /// Starts a node unless it is running, and waits until it responds.
    pub async fn start(&self, position: usize) -> anyhow::Result<()> {
        let node = &self.nodes[position];
        if !node.is_running() {
            let mut process = node.process();
            process.start()?;
            self.network.register(position, process.pid());
        }
        node.await_listening().await.map(drop)
    }

    /// Starts and unseals a member.
    pub async fn revive(&self, node: usize) -> anyhow::Result<()> {
        self.start(node).await?;
        eventually(&format!("{} to unseal", self.nodes[node].name), || async {
            match self.health(node).await? {
                ACTIVE | STANDBY => Ok(()),
                // A removal that timed out earlier has taken effect after all.
                REMOVED => self.join(node).await,
                UNINITIALIZED if !self.options.is_ha_only() => bail!(Stuck(format!(
                    "{} has lost its data",
                    self.nodes[node].name
                ))),
                status => {
                    self.unseal(node).await?;
                    bail!("health status {status}")
                }
            }
        })
        .await
    }

    /// Starts a node and unseals it until its health status is one of `wanted`. Unlike
    /// [`Testbed::revive`], it never joins.
    pub async fn restart(&self, node: usize, wanted: &[u16]) -> anyhow::Result<()> {
        self.start(node).await?;
        eventually(&format!("{} to unseal", self.nodes[node].name), || async {
            let status = self.health(node).await?;
            if !wanted.contains(&status) {
                self.unseal(node).await?;
                bail!("health status {status}");
            }
            Ok(())
        })
        .await
    }

    /// Revives nodes concurrently, because unsealing may wait for a quorum.
    pub async fn revive_all(&self, nodes: &[usize]) -> anyhow::Result<()> {
        try_join_all(nodes.iter().map(|&node| self.revive(node)))
            .await
            .map(drop)
    }

    /// Joins an empty or removed node, and waits until autopilot has promoted a voter.
    pub async fn join(&self, node: usize) -> anyhow::Result<()> {
        self.start(node).await?;
        let name = &self.nodes[node].name;
        let f = if self.is_voter(node) {
            "join"
        } else {
            "join-non-voter"
        };
        let op = Invocation::begin(self, node, "membership", f, name);
        eventually(&format!("{name} to join"), || {
            self.try_join(node, self.contact(node))
        })
        .await?;
        op.succeed(Value::Null);
        if self.is_voter(node) {
            self.await_promotion(node).await?;
        }
        Ok(())
    }

    /// Waits until a node is a voter.
    pub async fn await_promotion(&self, node: usize) -> anyhow::Result<()> {
        let name = &self.nodes[node].name;
        eventually(&format!("autopilot to promote {name}"), || async {
            let membership = self.read_membership(self.contact(node)).await;
            let voters = membership.context("no quorum")?.voters;
            ensure!(voters.contains(name), "the voters are {voters:?}");
            Ok(())
        })
        .await
    }

    /// Makes one attempt to join a node through the node `via` and unseal it.
    pub async fn try_join(&self, node: usize, via: usize) -> anyhow::Result<()> {
        if self.options.is_ha_only() {
            // The node finds the leader's address in the database, behind the barrier.
            self.unseal(node).await?;
            if self.read_membership(node).await.is_none() {
                self.request_join(node, via).await?;
            }
        } else if !matches!(self.health(node).await?, ACTIVE | STANDBY) {
            // A refusal may only mean that an earlier attempt is still in progress.
            let joined = self.request_join(node, via).await;
            self.unseal(node)
                .await
                .with_context(|| format!("join: {joined:?}"))?;
        }
        self.read_membership(node)
            .await
            .map(drop)
            .context("it does not serve reads")
    }

    /// Tells a node to join through the node `via`, which HA-only mode ignores.
    pub async fn request_join(&self, node: usize, via: usize) -> anyhow::Result<()> {
        let mut body = json!({"non_voter": !self.is_voter(node)});
        if !self.options.is_ha_only() {
            body["leader_api_addr"] = self.nodes[via].url().into();
        }
        let reply = self
            .call(node, Request::put("sys/storage/raft/join", body))
            .await?;
        ensure!(reply["joined"] == true, "join: {reply}");
        Ok(())
    }

    /// Sends `remove-peer`, `promote` or `demote` until the cluster acknowledges it.
    pub async fn change(&self, f: &str, node: usize) -> anyhow::Result<()> {
        let name = &self.nodes[node].name;
        eventually(&format!("{f} {name}"), || async {
            let via = self.contact(node);
            let reply = self.try_change(via, f, node).await.context("no response")?;
            ensure!(reply.is_success(), "{reply}");
            self.read_membership(via).await;
            Ok(())
        })
        .await
    }

    /// Sends one membership change through the node `via`.
    pub async fn try_change(&self, via: usize, f: &str, node: usize) -> Option<Reply> {
        let name = &self.nodes[node].name;
        let request = Request::put(format!("sys/storage/raft/{f}"), json!({"server_id": name}));
        Invocation::begin(self, via, "membership", f, name)
            .send(request.patient())
            .await
    }

    /// Waits until a removed node has noticed its removal.
    pub async fn await_removed(&self, node: usize) -> anyhow::Result<()> {
        self.nodes[node].await_health(&[REMOVED]).await
    }

    /// Waits until a node reports that it is active. Unlike [`Testbed::leader`], this needs
    /// no observer.
    pub async fn active(&self) -> anyhow::Result<usize> {
        eventually("an active node", || async {
            for node in self.all() {
                match self.health(node).await {
                    Ok(ACTIVE) => return Ok(node),
                    Err(error) if error.is::<Stuck>() => return Err(error),
                    _ => {}
                }
            }
            bail!("no node is active")
        })
        .await
    }

    /// Waits until every node has applied what the leader has committed now.
    pub async fn catch_up(&self) -> anyhow::Result<()> {
        let index = async |node, field: &str| {
            let status = self.call(node, Request::get("sys/leader")).await?;
            anyhow::Ok(status[field].as_u64().unwrap_or(0))
        };
        let committed = index(self.active().await?, "raft_committed_index").await?;
        for node in self.all() {
            let what = format!("{} to apply {committed}", self.nodes[node].name);
            eventually(&what, || async {
                let applied = index(node, "raft_applied_index").await?;
                ensure!(committed <= applied, "it has applied {applied}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Reads the committed configuration through a node.
    pub async fn read_membership(&self, node: usize) -> Option<Membership> {
        self.poll_membership(node, true).await
    }

    /// As [`Testbed::read_membership`], but gives up quickly unless `is_patient`.
    pub async fn poll_membership(&self, node: usize, is_patient: bool) -> Option<Membership> {
        let op =
            Invocation::begin(self, node, "membership", "configuration", "").patient(is_patient);
        let request = Request::get("sys/storage/raft/configuration");
        let value = op
            .read(request, |data| json!(parse_membership(&data["config"])))
            .await?;
        serde_json::from_value(value).ok()
    }

    /// Excludes other changes to the voters, if they are currently the planned ones.
    pub async fn lock_voters(&self) -> Option<MutexGuard<'_, ()>> {
        let guard = tokio::time::timeout(Duration::from_secs(2), self.voters.lock())
            .await
            .ok()?;
        let voters = self.read_membership(self.leader()?).await?.voters;
        let is_planned =
            |node: usize| voters.contains(&self.nodes[node].name) == self.is_voter(node);
        self.all().all(is_planned).then_some(guard)
    }

    /// Waits until every node is an unsealed member, accepts a write, has applied it and
    /// agrees on the leader and the configuration.
    pub async fn converge(&self) -> anyhow::Result<()> {
        eventually("the healed cluster to converge", || async {
            // A workload may be wiping a node, which must not be started meanwhile.
            let mut owners = Vec::new();
            for node in &self.nodes {
                owners.push(node.owner.lock().await);
            }
            self.revive_all(&Vec::from_iter(self.all())).await?;
            let mut views = Vec::new();
            for node in self.all() {
                self.call(node, Request::put("kv/converged", json!({"node": node})))
                    .await?;
                self.call(node, Request::get("kv/converged")).await?;
                let leader = self.call(node, Request::get("sys/leader")).await?;
                let membership = self.read_membership(node).await.context("no quorum")?;
                let members = membership.voters.len() + membership.non_voters.len();
                ensure!(
                    self.nodes.len() <= members,
                    "members are missing: {membership:?}"
                );
                views.push((leader["leader_address"].clone(), membership));
            }
            views.dedup();
            ensure!(views.len() == 1, "the nodes disagree: {views:?}");
            Ok(())
        })
        .await
    }

    /// A node to ask about `subject`. Followers and non-voters take their turn.
    fn contact(&self, subject: usize) -> usize {
        static TURN: AtomicUsize = AtomicUsize::new(0);
        let others = self.all().filter(|&node| node != subject);
        let responsive: Vec<_> = others
            .filter(|&node| self.nodes[node].is_responsive())
            .collect();
        match TURN.fetch_add(1, Relaxed).checked_rem(responsive.len()) {
            Some(turn) => responsive[turn],
            None => self.leader().unwrap_or(usize::from(subject == 0)),
        }
    }

    async fn health(&self, node: usize) -> anyhow::Result<u16> {
        self.nodes[node].health().await
    }

    /// Submits the key shares once.
    pub async fn unseal(&self, node: usize) -> anyhow::Result<()> {
        self.nodes[node].unseal(&self.credentials()?.shares).await
    }
}

fn parse_membership(config: &Value) -> Membership {
    let names = |votes: bool| {
        let servers = config["servers"].as_array().into_iter().flatten();
        let mut names: Vec<String> = servers
            .filter(|server| server["voter"] == votes)
            .filter_map(|server| Some(server["node_id"].as_str()?.to_owned()))
            .collect();
        names.sort();
        names
    };
    Membership {
        index: config["index"].as_u64().unwrap_or(0),
        voters: names(true),
        non_voters: names(false),
    }
}
