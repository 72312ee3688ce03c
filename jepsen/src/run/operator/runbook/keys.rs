//! Key shares, tokens, rotations and seal migration: docs/operating/keys.md and seal.md.

use anyhow::{Context, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde_json::{Value, json};

use super::Operator;
use super::members::list_members;
use crate::run::operator::machine::Host;
use crate::run::operator::model::{Id, State};
use crate::run::operator::step::{Action, CLUSTERS};
use crate::run::operator::violation::{Invariant, Refused};
use crate::run::request::Request;

impl Operator<'_> {
    pub fn shares(&self, id: Id) -> Vec<String> {
        self.shares.borrow().get(&id).cloned().unwrap_or_default()
    }

    /// Keeps the key shares in a response, under the number of this step.
    pub fn keep_shares(&self, response: &Value, threshold: usize) {
        let lists = ["keys_base64", "recovery_keys_base64"].map(|name| response[name].as_array());
        let keys = lists.into_iter().flatten().flatten().take(threshold);
        let keys = keys.filter_map(Value::as_str).map(str::to_owned).collect();
        self.shares.borrow_mut().insert(self.model.now, keys);
    }

    pub fn begin_doubt(&self) {
        self.doubt.take();
        self.doubt.borrow_mut().is_present = true;
    }

    /// An operator destroys shares that have unsealed no node, once the others have led to `active`.
    pub(super) fn judge_shares(&self, active: &Host) {
        for trial in self.doubt.borrow_mut().shares.values_mut() {
            trial.is_discarded |= !trial.has_unsealed && trial.refusers.contains(&active.number);
        }
    }

    pub fn end_doubt(&self, at: usize) -> anyhow::Result<()> {
        for (id, trial) in self.doubt.take().shares {
            if trial.is_discarded && self.cluster(at).stored.data.shares == [id] {
                let claim = "shares that unsealed no node become the only valid ones";
                bail!(Invariant::Keys.broken(claim, format!("those of step {id}")));
            }
        }
        Ok(())
    }

    pub fn keep_token(&self, token: &Value) -> anyhow::Result<()> {
        let token = token.as_str().context("the response has no token")?;
        self.tokens.borrow_mut().push(token.to_owned());
        Ok(())
    }

    /// The operator's tokens, the latest first.
    pub fn tokens(&self) -> Vec<String> {
        self.tokens.borrow().iter().rev().cloned().collect()
    }

    /// A root token, or a DR operation token on a secondary. Generates one if none works.
    pub async fn token(&self, at: usize) -> anyhow::Result<String> {
        for token in self.tokens() {
            if self.accepts(at, &token).await? {
                return Ok(token);
            }
        }
        for &shares in &self.cluster(at).stored.data.shares {
            if let Ok(Some(token)) = self.generate_token(at, shares).await {
                let flag = if self.cluster(at).is_secondary() {
                    " -dr-token"
                } else {
                    ""
                };
                self.note(format!(
                    "holdfast operator generate-root{flag}  # $SHARES_{shares}"
                ));
                self.keep_token(&json!(token))?;
                return Ok(token);
            }
        }
        bail!(Refused(format!(
            "the operator has no token for {}",
            CLUSTERS[at]
        )))
    }

    async fn accepts(&self, at: usize, token: &str) -> anyhow::Result<bool> {
        let probe = match self.cluster(at).is_secondary() {
            true => list_members(),
            false => Request::get("sys/mounts"),
        };
        self.eventually("a cluster does not check a token", async || {
            let host = self.reach_active(at).await?;
            let reply = host.send(probe.clone().with_token(token)).await?;
            ensure!(reply.status < 500, "{reply}");
            Ok(reply.is_success())
        })
        .await
    }

    /// Generates a root or DR operation token. `None` if the cluster rejects the shares.
    pub async fn generate_token(&self, at: usize, shares: Id) -> anyhow::Result<Option<String>> {
        let path = match self.cluster(at).is_secondary() {
            true => "sys/replication/dr/secondary/generate-operation-token",
            false => "sys/generate-root",
        };
        let (host, attempt) = (self.reach_active(at).await?, format!("{path}/attempt"));
        host.send(Request::delete(&attempt)).await?;
        let begun = host.send(Request::put(&attempt, json!({}))).await?;
        ensure!(begun.status < 500, "{begun}");
        let (begun, mut progress) = (begun.json(), Value::Null);
        for key in self.shares(shares) {
            let body = json!({"key": key, "nonce": begun["nonce"]});
            let reply = host
                .send(Request::put(format!("{path}/update"), body))
                .await?;
            progress = reply.json();
            // The server could not store the token, which is no verdict on the shares.
            let is_unstored = progress["errors"].to_string().contains("key shares again");
            ensure!(reply.status < 500 && !is_unstored, "{reply}");
        }
        let Some(encoded) = progress["encoded_token"]
            .as_str()
            .filter(|it| !it.is_empty())
        else {
            // The attempt ends with the leadership, which is no verdict on the shares.
            let is_open = host.status(&attempt).await?["nonce"] == begun["nonce"];
            ensure!(is_open || begun["nonce"].is_null(), "the attempt ended");
            host.send(Request::delete(&attempt)).await?;
            return Ok(None);
        };
        let masked = STANDARD_NO_PAD.decode(encoded.trim_end_matches('='))?;
        let password = begun["otp"].as_str().unwrap_or_default().bytes();
        let token = masked.iter().zip(password).map(|(byte, mask)| byte ^ mask);
        Ok(Some(String::from_utf8(token.collect())?))
    }

    pub(super) async fn revoke_root(&self, at: usize) -> anyhow::Result<()> {
        let first = self.token(at).await?;
        for token in self.tokens() {
            if self.accepts(at, &token).await? {
                let request = Request::put("auth/token/revoke-self", json!({})).with_token(&token);
                self.command(self.active(at).await?, request).await?;
            }
        }
        self.revoked_roots
            .borrow_mut()
            .insert(self.model.now, first);
        Ok(())
    }

    pub(super) async fn rekey(&self, action: &Action) -> anyhow::Result<()> {
        let (at, stored) = (action.cluster, &self.cluster(action.cluster).stored);
        let path = match stored.seal.kind {
            Some(_) => "sys/rotate/recovery",
            None => "sys/rotate/root",
        };
        let (host, token) = (self.entry(at).await?, self.token(at).await?);
        let write = async |name, body| {
            let request = Request::put(format!("{path}/{name}"), body).with_token(&token);
            let mut response = self.command(host, request).await?;
            response["data"]["warnings"] = response["warnings"].take();
            anyhow::Ok(response["data"].take())
        };
        // A refused attempt stays in progress.
        let cancel = Request::delete(format!("{path}/init")).with_token(&token);
        host.send(cancel).await?;
        let (shares, threshold) = if action.has("2-of-3") { (3, 2) } else { (1, 1) };
        let verifies = action.has("verify") && stored.data.has_shares();
        let body = json!({
            "secret_shares": shares, "secret_threshold": threshold,
            "require_verification": verifies,
        });
        let mut progress = write("init", body).await?;
        let nonce = progress["nonce"].clone();
        for key in self.shares(stored.data.shares[0]) {
            if progress["complete"] != true {
                progress = write("update", json!({"key": key, "nonce": nonce})).await?;
            }
        }
        ensure!(progress["complete"] == true, Refused(progress.to_string()));
        self.keep_shares(&progress, threshold);
        if self.doubt.borrow().is_present {
            (self.doubt.borrow_mut().shares).insert(self.model.now, Default::default());
        }
        let is_pending = progress["verification_required"] == true;
        ensure!(verifies || !is_pending, "{}", progress["warnings"]);
        for key in self.shares(self.model.now).iter().filter(|_| verifies) {
            let body = json!({"key": key, "nonce": progress["verification_nonce"]});
            write("verify", body).await?;
        }
        Ok(())
    }

    /// Starts a rotation and waits until the new key is in use.
    pub(super) async fn rotate_peer_key(&self, at: usize) -> anyhow::Result<()> {
        let request = Request::get("sys/storage/raft/keyring").with_token(&self.token(at).await?);
        let status = async || {
            let mut status = self.reach_active(at).await?.call(request.clone()).await?;
            Ok(status["data"].take())
        };
        let former = self
            .eventually("the peer keyring is unreadable", status)
            .await?;
        let rotate = async || self.trigger(at, "sys/storage/raft/keyring/rotate").await;
        rotate().await?;
        // The leader waits half a period for members that are away.
        let (cluster, is_slow) = (
            self.cluster(at),
            self.site.hosts[at][0].has_default_periods.get(),
        );
        let is_whole = cluster.nodes(State::Up).count() == cluster.member_count();
        let is_put_off = cluster.is_disk_full || is_slow && !is_whole;
        self.eventually("the peer key does not rotate", async || {
            let present = status().await?;
            let is_done = is_put_off || present["active_key_id"] != former["active_key_id"];
            // A request during a rotation starts no other.
            if !is_done && former["phase"] != "settled" {
                rotate().await?;
            }
            is_done.then_some(()).context("the old key is in use")
        })
        .await
    }

    pub(super) async fn rotate_wrapping_key(&self, at: usize) -> anyhow::Result<()> {
        const CLAIM: &str = "the stored keys are not rewrapped";
        let rewraps = || -> usize {
            let logs = self.site.hosts[at].iter().map(|host| host.log());
            logs.map(|log| log.matches("rewrapped the stored keys").count())
                .sum()
        };
        let (before, uses_service) = (rewraps(), self.cluster(at).stored.seal.uses_service());
        if uses_service {
            self.site.key_services[at].rotate();
        } else {
            self.restart_in_turn(at).await?;
        }
        if !self.cluster(at).is_secondary() {
            let rewrap = async || self.trigger(at, "sys/rotate/root").await;
            self.eventually(CLAIM, rewrap).await?;
        } else if !uses_service {
            // A secondary takes no such command, but rewraps when a node becomes active. A change
            // from its primary can do so first and logs nothing, so the next rotation decides.
            let is_logged = async || (before < rewraps()).then_some(()).context("not logged");
            let _ = self.eventually(CLAIM, is_logged).await;
        }
        Ok(())
    }

    pub(super) async fn migrate_seal(&self, at: usize) -> anyhow::Result<()> {
        self.restart_in_turn(at).await?;
        self.eventually("a seal migration does not complete", async || {
            self.try_open(at).await?;
            for host in self.hosts(at, State::Up) {
                let status = host.status("sys/seal-status").await?;
                ensure!(status["migration"] == false, "{}: {status}", host.name);
            }
            Ok(())
        })
        .await
    }

    /// A snapshot from before a migration from Shamir brings that seal back, with a pending
    /// migration.
    pub async fn migrate_restored_seal(&self, at: usize) -> anyhow::Result<()> {
        let cluster = self.cluster(at);
        if cluster.lacks_key_service() || !cluster.has_quorum() {
            return Ok(());
        }
        let status = self.active(at).await?.status("sys/seal-status").await?;
        match status["migration"] == true {
            true => self.migrate_seal(at).await,
            false => Ok(()),
        }
    }

    /// Restarts the standbys one at a time, and then the active node after it steps down.
    async fn restart_in_turn(&self, at: usize) -> anyhow::Result<()> {
        let (active, hosts) = (self.active(at).await?, &self.site.hosts[at]);
        let mut nodes = Vec::from_iter(self.cluster(at).nodes(State::Up));
        nodes.sort_by_key(|&node| hosts[node].name == active.name);
        for &node in &nodes {
            if 1 < nodes.len() && hosts[node].name == active.name {
                // If it is refused, the restart ends the leadership all the same.
                let _ = self.trigger(at, "sys/step-down").await;
            }
            self.kill(&hosts[node]);
            self.open_node(at, node).await?;
        }
        Ok(())
    }
}
