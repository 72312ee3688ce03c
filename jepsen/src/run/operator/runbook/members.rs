//! Membership, lost quorum and full disks: docs/operating/membership.md and recovery.md.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use super::Operator;
use crate::run::operator::model::State;
use crate::run::operator::step::{Action, Step};
use crate::run::request::Request;

/// What ballast leaves of a volume.
const CRUMB_BYTES: u64 = 2 << 20;
/// What it leaves if tokens are to fill the rest: a little more than the server reserves.
const TOKEN_ROOM_BYTES: u64 = 24 << 20;
const TOKEN_BYTES: usize = 32 << 10;

/// A DR secondary serves the configuration only as a write that has this field.
pub(super) fn list_members() -> Request {
    Request::put(
        "sys/storage/raft/configuration",
        json!({"dr_operation_token": ""}),
    )
}

impl Operator<'_> {
    /// Leaves a cluster's hosts empty and healthy.
    pub fn clear(&self, at: usize) -> anyhow::Result<()> {
        self.site.key_services[at].set_down(false);
        for host in &self.site.hosts[at] {
            host.is_old.set(false);
            host.settings.take();
        }
        self.site.hosts[at]
            .iter()
            .try_for_each(|it| self.wipe(it))?;
        match self.cluster(at).is_disk_full {
            true => self.remove_ballast(at),
            false => Ok(()),
        }
    }

    pub(super) async fn remove(&self, action: &Action) -> anyhow::Result<()> {
        let id = self.site.hosts[action.cluster][action.node()]
            .node_id
            .borrow()
            .clone();
        let body = json!({"server_id": id});
        let path = "sys/storage/raft/remove-peer";
        self.write(action.cluster, path, body).await.map(drop)
    }

    /// Empties each removed node that a fault has stopped or sealed before it knew of its removal.
    pub async fn discard_removed(&mut self, at: usize) -> anyhow::Result<()> {
        for node in Vec::from_iter(self.cluster(at).nodes(State::Removed)) {
            let host = &self.site.hosts[at][node];
            let status = host.status("sys/seal-status").await.unwrap_or_default();
            if status["sealed"] != false && status["removed_from_cluster"] != true {
                self.wipe(host)?;
                self.model.clusters[at].members[node] = Default::default();
            }
        }
        Ok(())
    }

    /// Makes a host ready to join, in the place of a member if the step replaces one.
    pub(super) async fn prepare_join(&self, action: &Action) -> anyhow::Result<()> {
        let (at, node) = (action.cluster, action.node());
        let host = &self.site.hosts[at][node];
        // The operator needs a token to see that the node has become a voter.
        self.token(at).await?;
        if action.has("remove-first") {
            self.remove(action).await?;
        }
        if action.step != Step::Rejoin || self.cluster(at).must_wipe(node) {
            self.wipe(host)?;
        }
        if action.has("new-id") {
            host.node_id
                .replace(format!("{}-{}", host.name, self.model.now));
        }
        host.is_joining.set(true);
        Ok(())
    }

    /// Waits until the members are exactly the model's, and those that run vote as it says.
    pub async fn await_voters(&self, at: usize) -> anyhow::Result<()> {
        let cluster = self.cluster(at);
        if cluster.member_count() == 1 || !cluster.has_quorum() {
            return Ok(());
        }
        self.eventually("a new node does not become a voter", async || {
            self.try_open(at).await?;
            let Ok(token) = self.token(at).await else {
                // Nobody can list the members, but then none has joined either.
                return self.find_active(at).await.map(drop);
            };
            let request = list_members();
            let host = self.find_active(at).await?;
            let config = host.call(request.with_token(&token)).await?["data"]["config"].take();
            let servers = config["servers"].as_array().context("no servers")?;
            // A joiner may take over the vote of a member that is down.
            let is_listed = |node: usize| {
                let (id, member) = (
                    self.site.hosts[at][node].node_id.borrow(),
                    &cluster.members[node],
                );
                (servers.iter())
                    .any(|it| it["node_id"] == **id && it["voter"] != member.is_non_voter)
            };
            let are_listed = cluster.nodes(State::Up).all(is_listed);
            ensure!(
                are_listed && servers.len() == cluster.member_count(),
                "{config}"
            );
            Ok(())
        })
        .await
    }

    /// Loses every node but one, and gives the survivor a `peers.json`.
    pub(super) async fn recover(&self, action: &Action) -> anyhow::Result<()> {
        let hosts = &self.site.hosts[action.cluster];
        let survivor = &hosts[action.node()];
        // The model expects every write on it, but a sick standby passes the checks while it lags.
        if survivor.was_slowed.get() {
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        self.kill(survivor);
        let data = survivor.data().display().to_string();
        let plan = ["operator", "recover", "-force"];
        if action.has("apply") {
            self.cli(&[&plan[..], &["-apply", &data]].concat(), "", None)
                .await?;
        } else {
            let report = ["operator", "recover", "-report", &data];
            self.cli(&report, "", Some("report")).await?;
            self.cli(&[&plan[..], &["report"]].concat(), "", Some("peers.json"))
                .await?;
            self.note(format!("cp peers.json {data}/raft/"));
            let file = self.site.directory.path().join("peers.json");
            fs::copy(file, survivor.data().join("raft/peers.json"))?;
        }
        let mut lost = hosts.iter().filter(|host| host.name != survivor.name);
        lost.try_for_each(|host| self.wipe(host))
    }

    /// Fills the volumes of all nodes, with a file or with tokens.
    pub(super) async fn fill_disk(&self, action: &Action) -> anyhow::Result<()> {
        let at = action.cluster;
        if action.has("tokens") && self.cluster(at).serves_clients() {
            let token = self.token(at).await?;
            self.add_ballast(at, TOKEN_ROOM_BYTES)?;
            // Nodes measure their disks periodically, and virtual time would fill them sooner.
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.note("# create tokens with the role `filler` until that fails");
            let body = json!({"policies": ["default"], "meta": {"m": "x".repeat(TOKEN_BYTES)}});
            let request = Request::put("auth/token/create/filler", body).with_token(&token);
            let host = self.active(at).await?;
            for _ in 0..TOKEN_ROOM_BYTES as usize / TOKEN_BYTES {
                if !host.send(request.clone()).await?.is_success() {
                    break;
                }
            }
            return Ok(());
        }
        self.add_ballast(at, CRUMB_BYTES)
    }

    /// Cleans up while the disk is full, and then enlarges it.
    pub(super) async fn free_disk(&self, at: usize) -> anyhow::Result<()> {
        if self.cluster(at).serves_clients() && self.token(at).await.is_ok() {
            let path = "sys/leases/revoke-prefix/auth/token/create/filler";
            let revoke = async || self.trigger(at, path).await;
            self.eventually("clean-up fails on a full disk", revoke)
                .await?;
        }
        self.remove_ballast(at)
    }

    fn add_ballast(&self, at: usize, left_bytes: u64) -> anyhow::Result<()> {
        self.note(format!(
            "# fill the volumes, leaving {} MiB",
            left_bytes >> 20
        ));
        let mut hosts = self.site.hosts[at].iter();
        hosts.try_for_each(|host| host.volume()?.context("no volume")?.fill(left_bytes))
    }

    fn remove_ballast(&self, at: usize) -> anyhow::Result<()> {
        self.note("# free the volumes");
        let mut hosts = self.site.hosts[at].iter();
        hosts.try_for_each(|host| host.volume()?.context("no volume")?.free())
    }
}
