//! `jepsen replay --ha-only`: three servers over a stand-in for PostgreSQL, which is emptied,
//! rolled back, failed over or copied between any two statements.

mod clients;
mod faults;
mod stand_in;
mod statements;
mod wire;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use fastrand::Rng;
use futures_util::future::{join, try_join_all};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::run::operator::machine::{Host, Machine};
use crate::run::operator::violation::{Invariant, Violation};
use crate::run::request::Request;
use crate::scheduler;
use clients::History;
use stand_in::{Database, StandIn};

pub const FAULT_COUNT: usize = 3;
const ROLLBACK: &str = "sys/storage/raft/rollback";
const LOST: &str = "lost acknowledged writes";

struct Run<'a> {
    hosts: &'a [Host],
    /// The start of each node's configuration.
    preambles: Vec<String>,
    stand_in: stand_in::Shared,
    history: Rc<History>,
    has_replica: bool,
    /// The nodes have `on_rollback = "stop"`.
    stops: bool,
    token: String,
    share: Value,
    timeout: Duration,
}

/// The seed chooses the database's setup and the faults.
pub async fn run(machine: &Machine, seed: u64) -> anyhow::Result<()> {
    let (site, mut rng) = (machine.site()?, Rng::with_seed(seed.rotate_left(32)));
    let (has_replica, system) = (rng.u8(..4) != 0, ["", "7"][rng.usize(..2)]);
    let (host_count, stops) = (
        1 + usize::from(has_replica && rng.bool()),
        has_replica && rng.u8(..3) == 0,
    );
    scheduler::note(&format!(
        "# replica: {has_replica}, hosts: {host_count}, stops: {stops}, system: {system:?}"
    ));
    let database = Database {
        identity: [system, "00000001", "vault"].map(str::to_owned),
        has_replica,
        versions: Vec::new(),
        locked_by: None,
        write_count: 0,
    };
    let mut run = Run {
        hosts: &site.hosts[0][..3],
        preambles: Vec::new(),
        stand_in: StandIn::new(database, rng.fork()),
        history: Rc::default(),
        has_replica,
        stops,
        token: String::new(),
        share: Value::Null,
        timeout: machine.timeout,
    };
    for _ in run.hosts {
        let url = stand_in::listen(&run.stand_in, host_count).await?;
        let on_rollback = if stops { "stop" } else { "continue" };
        run.preambles.push(format!(
            "storage \"postgresql\" {{\n  connection_url = {url:?}\n  max_connect_retries = 0\n  on_rollback = {on_rollback:?}\n}}\nha_storage"
        ));
    }
    let outcome = async {
        run.form().await?;
        let clients = Vec::from_iter(run.hosts.iter().map(|host| run.client(host, rng.fork())));
        let keepers = (0..run.hosts.len()).map(|node| run.keep_open(node));
        tokio::select! {
            biased;
            outcome = try_join_all(clients) => outcome.map(drop),
            outcome = try_join_all(keepers) => outcome.map(drop),
            outcome = run.disturb(&mut rng) => outcome,
        }
    };
    let outcome = outcome.await;
    run.stand_in
        .borrow_mut()
        .failure
        .take()
        .map_or(outcome, Err)
}

/// Drops an error that only says that a node is unavailable.
fn unless_violated(outcome: anyhow::Result<()>) -> anyhow::Result<()> {
    outcome.or_else(|error| {
        if error.is::<Violation>() {
            Err(error)
        } else {
            Ok(())
        }
    })
}

impl Run<'_> {
    async fn eventually<T>(
        &self,
        claim: &'static str,
        attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        Invariant::Recovery
            .within(self.timeout, claim, attempt)
            .await
    }

    async fn form(&mut self) -> anyhow::Result<()> {
        const CLAIM: &str = "the cluster does not form";
        let first = &self.hosts[0];
        first.start(&self.preambles[0], false)?;
        let init = Request::put(
            "sys/init",
            json!({"secret_shares": 1, "secret_threshold": 1}),
        );
        let made = self
            .eventually(CLAIM, async || first.call(init.clone()).await)
            .await?;
        self.token = made["root_token"].as_str().context("no token")?.to_owned();
        self.share = made["keys"][0].clone();
        for (node, host) in self.hosts.iter().enumerate() {
            self.eventually(CLAIM, async || self.open(node).await)
                .await?;
            let join = Request::put("sys/storage/raft/join", json!({}));
            self.eventually(CLAIM, async || host.call(join.clone()).await)
                .await?;
        }
        let mount = Request::put("sys/mounts/kv", json!({"type": "kv"}));
        first.call(mount.with_token(&self.token)).await?;
        self.write(first).await?;
        let has_voters = async || {
            let request = Request::get("sys/storage/raft/configuration").with_token(&self.token);
            let servers = first.call(request).await?["data"]["config"]["servers"].to_string();
            ensure!(
                servers.matches(r#""voter":true"#).count() == self.hosts.len(),
                servers
            );
            Ok(())
        };
        self.eventually(CLAIM, has_voters).await?;
        // No backup is older than this.
        let versions = &mut self.stand_in.borrow_mut().databases[0].versions;
        versions.drain(..versions.len() - 1);
        Ok(())
    }

    /// Starts and unseals a node, as far as it needs that.
    async fn open(&self, node: usize) -> anyhow::Result<()> {
        let host = &self.hosts[node];
        if host.pid().is_none() {
            host.start(&self.preambles[node], false)?;
        }
        host.is_running()?;
        if host.status("sys/seal-status").await?["sealed"] != false {
            let unseal = Request::put("sys/unseal", json!({"key": self.share}));
            ensure!(
                host.call(unseal).await?["sealed"] == false,
                "{} is sealed",
                host.name
            );
        }
        Ok(())
    }

    async fn keep_open(&self, node: usize) -> anyhow::Result<()> {
        loop {
            unless_violated(self.open(node).await)?;
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn disturb(&self, rng: &mut Rng) -> anyhow::Result<()> {
        for round in 1..=FAULT_COUNT {
            sleep(Duration::from_millis(rng.u64(..1500))).await;
            let node_fault = self.disturb_node(rng.fork());
            join(self.disturb_database(rng), node_fault).await.0?;
            // Otherwise the next fault meets a cluster that has not recovered.
            if round == FAULT_COUNT || rng.bool() {
                self.recover(round == FAULT_COUNT).await?;
            }
        }
        Ok(())
    }

    /// Waits until every node serves, and names a loss that a client has seen.
    async fn recover(&self, reads_all: bool) -> anyhow::Result<()> {
        let serves = async || {
            for host in self.hosts {
                let status = host
                    .send(Request::get(ROLLBACK).with_token(&self.token))
                    .await?;
                if !status.json()["data"]["stopped_at"]
                    .as_str()
                    .unwrap_or_default()
                    .is_empty()
                {
                    self.acknowledge(host).await?;
                }
                self.write(host).await?;
                self.read(host, self.write_count() - 1).await?;
            }
            Ok(())
        };
        self.eventually("a node does not serve after the fault", serves)
            .await?;
        let count = self.write_count();
        let first = if reads_all {
            0
        } else {
            count.saturating_sub(10)
        };
        for (position, host) in (first..count).zip(self.hosts.iter().cycle()) {
            self.eventually("a node stops serving", async || {
                self.read(host, position).await
            })
            .await?;
        }
        // Without a replica, the cluster may not know of the writes of its last second.
        if self.history.has_seen_loss.take() && self.has_replica && !self.stops {
            for host in self.hosts {
                let names_loss = async || {
                    let health = host.status("sys/health").await?.to_string();
                    ensure!(health.contains(LOST), "{}: {health}", host.name);
                    Ok(())
                };
                self.eventually("a node's health does not name a loss", names_loss)
                    .await?;
            }
        }
        Ok(())
    }

    async fn acknowledge(&self, host: &Host) -> anyhow::Result<()> {
        scheduler::note("# acknowledge the rollback");
        self.history.acknowledged_at.set(Some(Instant::now()));
        let request = Request::put(format!("{ROLLBACK}/acknowledge"), json!({}));
        host.call(request.with_token(&self.token)).await.map(drop)
    }
}
