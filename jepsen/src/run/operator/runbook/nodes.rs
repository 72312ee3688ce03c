//! Starts, unseals and joins nodes until they are as the model says.

use anyhow::{Context, bail, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::Operator;
use crate::run::operator::machine::Host;
use crate::run::operator::model::{Id, State};
use crate::run::operator::step::Action;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

const JOIN: &str = "sys/storage/raft/join";

impl Operator<'_> {
    /// Waits until every node that should be up is running and unsealed.
    pub async fn open(&self, at: usize) -> anyhow::Result<()> {
        for node in self.cluster(at).nodes(State::Waiting) {
            self.eventually("a node does not start", async || self.start(at, node).await)
                .await?;
        }
        self.eventually("a node stays sealed", async || self.try_open(at).await)
            .await
    }

    /// As [`Operator::open`], for one node.
    pub async fn open_node(&self, at: usize, node: usize) -> anyhow::Result<()> {
        let attempt = async || self.try_open_node(at, node).await;
        self.eventually("a node stays sealed", attempt).await
    }

    /// Moves every node one stage closer to serving, and fails until all are unsealed.
    pub async fn try_open(&self, at: usize) -> anyhow::Result<()> {
        // Unsealing may wait for a quorum, so the nodes must not take turns.
        let nodes = self.cluster(at).nodes(State::Up);
        let outcomes = join_all(nodes.map(|node| self.try_open_node(at, node))).await;
        outcomes.into_iter().collect()
    }

    /// Starts a node unless it is running, and returns its seal status.
    pub async fn start(&self, at: usize, node: usize) -> anyhow::Result<Value> {
        let (cluster, host) = (self.cluster(at), &self.site.hosts[at][node]);
        if !host.is_running()? {
            ensure!(!self.is_second, "{} is down", host.name);
            if cluster.must_wipe(node) {
                self.wipe(host)?;
                host.is_joining.set(true);
            }
            let service = &self.site.key_services[at];
            let former = cluster.former_seal.map(|seal| service.stanza(seal, true));
            let seals = service.stanza(cluster.stored.seal, false) + &former.unwrap_or_default();
            let preamble = match cluster.table {
                Some(table) => format!("{seals}storage {}ha_storage", self.table_stanza(table)?),
                None => format!("{seals}storage"),
            };
            host.start(&preamble, cluster.has_drill_stanza)?;
            let (name, seal) = (&host.name, cluster.stored.seal.kind.unwrap_or("shamir"));
            self.note(format!(
                "holdfast server -config={name}/config.hcl &  # {seal}"
            ));
        }
        let status = self.eventually("a node does not start", async || {
            if !host.is_running()? {
                return Ok(None);
            }
            let status = host.call(Request::get("sys/seal-status")).await?;
            ensure!(status["opening"].is_null(), "{} is opening", host.name);
            Ok(Some(status))
        });
        status
            .await?
            .with_context(|| format!("{} has stopped", host.name))
    }

    /// Restarts a node with a higher `leader_priority` than any before.
    pub(super) fn prioritize(&self, action: &Action) {
        let host = &self.site.hosts[action.cluster][action.node()];
        host.leader_priority.set(1 + self.model.now);
        self.kill(host);
    }

    pub(super) async fn await_leader(&self, action: &Action) -> anyhow::Result<()> {
        let host = &self.site.hosts[action.cluster][action.node()];
        self.eventually(
            "the node with the highest priority does not lead",
            async || {
                let active = &self.reach_active(action.cluster).await?.name;
                ensure!(*active == host.name, "{active} leads");
                Ok(())
            },
        )
        .await
    }

    /// A storage stanza without its keyword.
    pub fn table_stanza(&self, table: Id) -> anyhow::Result<String> {
        let (url, table) = (self.machine.database()?.url(), self.site.table(table));
        let fields = format!("connection_url = {url:?}\n  table = {table:?}\n  max_parallel = 5");
        Ok(format!("\"postgresql\" {{\n  {fields}\n}}\n"))
    }

    async fn try_open_node(&self, at: usize, node: usize) -> anyhow::Result<()> {
        let (cluster, host) = (self.cluster(at), &self.site.hosts[at][node]);
        let status = self.start(at, node).await?;
        let is_sealed = status["sealed"] != false;
        let is_removed = status["removed_from_cluster"] == true;
        let (is_auto, non_voter) = (
            cluster.stored.seal.kind.is_some(),
            cluster.members[node].is_non_voter,
        );
        // A fault may have hidden that it has joined, and the quorum may now depend on it.
        let is_needed =
            async || status["initialized"] == true && self.find_active(at).await.is_err();
        if host.is_joining.get() && cluster.table.is_none() && is_sealed && !is_needed().await {
            let body = json!({"leader_api_addr": self.find_active(at).await?.url(), "non_voter": non_voter});
            match self.command(host, Request::put(JOIN, body)).await {
                // The error advises the unseal keys, or else a restart.
                Err(error) if error.to_string().contains("already holds a challenge") => {
                    let outcome = self.unseal(at, node, false).await;
                    return outcome.inspect_err(|_| self.kill(host)).and(Err(error));
                }
                outcome => outcome?,
            };
        }
        let migrates = status["migration"] == true;
        if is_sealed && (!is_auto || migrates || is_removed) {
            self.unseal(at, node, migrates).await?;
        }
        ensure!(!is_sealed, "{} reports {}", host.name, summary(&status));
        if host.is_joining.get() && cluster.table.is_some() {
            // In HA-only mode the leader's address is behind the barrier.
            self.command(host, Request::put(JOIN, json!({"non_voter": non_voter})))
                .await?;
        }
        host.is_joining.set(false);
        Ok(())
    }

    /// Enters the key shares that must unseal a node, after some that must not.
    async fn unseal(&self, at: usize, node: usize, migrates: bool) -> anyhow::Result<()> {
        let (cluster, host) = (self.cluster(at), &self.site.hosts[at][node]);
        let (data, member) = (&cluster.stored.data, &cluster.members[node]);
        let is_current = member.shares == data.shares
            && member.past.is_none()
            && !self.doubt.borrow().is_present;
        if let Some(retired) = data.last_retired().filter(|_| is_current)
            && self.enter_shares(host, retired, migrates).await.is_ok()
        {
            let claim = "retired shares unseal a node";
            if !(migrates && 1 < cluster.nodes(State::Up).count()) {
                bail!(Invariant::Keys.broken(claim, &host.name));
            }
            // Once another member has migrated to an auto seal, this one unseals itself. It
            // reports the end of the migration a moment later.
            let has_migrated = async || {
                let status = host.status("sys/seal-status").await?;
                let is_migrated = status["recovery_seal"] == true && status["migration"] == false;
                is_migrated.then_some(()).context(host.name.clone())
            };
            let timeout = self.machine.timeout;
            return Invariant::Keys.within(timeout, claim, has_migrated).await;
        }
        let mut outcome = Ok(());
        let mut doubtful = Vec::from_iter(self.doubt.borrow().shares.keys().copied());
        // Those are another cluster's, and a joiner's status would not show that they are too few.
        doubtful.retain(|_| !host.is_joining.get());
        for id in doubtful.into_iter().chain(cluster.shares_for(node)) {
            outcome = self.enter_shares(host, id, migrates).await;
            if let Some(trial) = self.doubt.borrow_mut().shares.get_mut(&id) {
                let is_refused = outcome
                    .as_ref()
                    .is_err_and(|it| it.to_string().contains("status 400"));
                trial.refusers.extend(is_refused.then_some(host.number));
                trial.has_unsealed |= outcome.is_ok();
            }
            if outcome.is_ok() {
                let flag = if migrates { " -migrate" } else { "" };
                let name = &host.name;
                self.note(format!(
                    "holdfast operator unseal -address=${name}{flag} $SHARES_{id}"
                ));
                break;
            }
        }
        outcome
    }

    /// Succeeds if these shares unsealed the node.
    async fn enter_shares(&self, host: &Host, id: Id, migrates: bool) -> anyhow::Result<()> {
        let unseal = |body| Request::put("sys/unseal", body);
        let reset = host.send(unseal(json!({"reset": true}))).await?;
        ensure!(reset.json()["sealed"] != false, "it is unsealed already");
        let mut status = Value::Null;
        for key in self.shares(id) {
            let body = json!({"key": key, "migrate": migrates});
            status = host.call(unseal(body)).await?;
        }
        let is_open = status["sealed"] == false || host.is_joining.get();
        (is_open.then_some(())).with_context(|| format!("{} needs other shares", host.name))
    }
}

/// The fields of a seal status that explain why a node is sealed.
fn summary(status: &Value) -> String {
    let fields = ["type", "initialized", "sealed", "migration", "warnings"];
    Vec::from_iter(fields.map(|name| format!("{name}={}", status[name]))).join(" ")
}
