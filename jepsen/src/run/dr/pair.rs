//! Two testbeds, and the runbook's procedures on them. Each repeats until it succeeds.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use crate::run::request::Request;
use crate::run::testbed::{Credentials, Testbed, eventually};

/// Added to a node's position to name it in the other cluster's network.
pub const FOREIGN: usize = 100;

pub struct Pair<'a> {
    pub primary: &'a Testbed,
    pub secondary: &'a Testbed,
    credentials: &'a Credentials,
    pub operation_token: Value,
}

impl<'a> Pair<'a> {
    pub async fn form(primary: &'a Testbed, secondary: &'a Testbed) -> anyhow::Result<Self> {
        tokio::try_join!(primary.form(), secondary.form())?;
        Self::connect(primary, secondary).await
    }

    /// Enables replication between two formed clusters, and waits for the first copy.
    pub async fn connect(primary: &'a Testbed, secondary: &'a Testbed) -> anyhow::Result<Self> {
        let policy = r#"path "sys/replication/dr/secondary/*" { capabilities = ["update"] }"#;
        primary
            .provision(Request::put("sys/policy/dr", json!({"policy": policy})))
            .await?;
        let batch = json!({"type": "batch", "policies": ["dr"]});
        let created = primary
            .call(0, Request::put("auth/token/create-orphan", batch))
            .await?;
        let pair = Self {
            primary,
            secondary,
            credentials: primary.credentials()?,
            operation_token: created["auth"]["client_token"].clone(),
        };
        pair.introduce();
        pair.change(primary, "primary/enable", json!({}), "primary")
            .await?;
        let body = json!({"token": pair.activation().await?});
        secondary
            .provision(Request::put("sys/replication/dr/secondary/enable", body))
            .await?;
        pair.converge().await?;
        Ok(pair)
    }

    pub fn root_token(&self) -> &str {
        &self.credentials.root_token
    }

    /// A proxy relays only connections from processes that it knows.
    fn introduce(&self) {
        for (bed, other) in [
            (self.primary, self.secondary),
            (self.secondary, self.primary),
        ] {
            for node in bed.all() {
                other
                    .network
                    .register(FOREIGN + node, bed.nodes[node].process().pid());
            }
        }
    }

    pub async fn revive(&self, bed: &Testbed, node: usize) -> anyhow::Result<()> {
        bed.start(node).await?;
        self.introduce();
        let node = &bed.nodes[node];
        eventually(&format!("{} to unseal", node.name), || async {
            node.check_exit()?;
            node.unseal(&self.credentials.shares).await
        })
        .await
    }

    pub async fn promote(&self, force: bool) -> anyhow::Result<()> {
        if !force {
            self.change(self.primary, "primary/demote", json!({}), "secondary")
                .await?;
        }
        self.change(
            self.secondary,
            "secondary/promote",
            json!({"force": force}),
            "primary",
        )
        .await
    }

    /// Makes the old primary follow the new one.
    pub async fn rejoin(&self) -> anyhow::Result<()> {
        self.change(self.secondary, "primary/demote", json!({}), "secondary")
            .await?;
        let body = json!({"token": self.activation().await?});
        eventually("update-primary", || {
            self.post(self.secondary, "secondary/update-primary", body.clone())
        })
        .await?;
        self.converge().await
    }

    /// A secondary repairs a wrong round with a full copy, which would hide it from listings.
    pub async fn watch_digests(&self) {
        let bed = self.secondary;
        while status(bed).await["digest_mismatches"].as_u64().unwrap_or(0) == 0 {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        bed.recorder.incident(
            "secondary",
            "a round did not match the primary's digest".to_owned(),
        );
        std::future::pending().await
    }

    async fn converge(&self) -> anyhow::Result<()> {
        eventually("the secondary to catch up", || async {
            for (bed, is_secondary) in [(self.primary, false), (self.secondary, true)] {
                for node in &bed.nodes {
                    let health = node.health().await?;
                    ensure!(
                        matches!((health, is_secondary), (200 | 429, false) | (472, true)),
                        "{} has health status {health}",
                        node.name
                    );
                }
            }
            let (ours, theirs) = (status(self.primary).await, status(self.secondary).await);
            ensure!(
                theirs["state"] == "stream-wals" && ours["merkle_root"] == theirs["merkle_root"],
                "{ours} and {theirs}"
            );
            Ok(())
        })
        .await
    }

    async fn activation(&self) -> anyhow::Result<Value> {
        let issue = || {
            self.post(
                self.primary,
                "primary/secondary-token",
                json!({"id": self.primary.recorder.now().to_string()}),
            )
        };
        Ok(eventually("an activation token", issue).await?["wrap_info"]["token"].take())
    }

    async fn change(
        &self,
        bed: &Testbed,
        path: &str,
        body: Value,
        mode: &str,
    ) -> anyhow::Result<()> {
        eventually(path, || async {
            match status(bed).await["mode"] == mode {
                true => Ok(()),
                false => self.post(bed, path, body.clone()).await.map(drop),
            }
        })
        .await
    }

    async fn post(&self, bed: &Testbed, path: &str, mut body: Value) -> anyhow::Result<Value> {
        body["dr_operation_token"] = self.operation_token.clone();
        let request = Request::put(format!("sys/replication/dr/{path}"), body);
        bed.call(
            leader(bed).await.context(path.to_owned())?,
            request.with_token(self.root_token()),
        )
        .await
    }
}

/// A node that claims to lead.
pub async fn leader(bed: &Testbed) -> anyhow::Result<usize> {
    for node in bed.all() {
        let reply = bed.send(node, Request::get("sys/leader")).await;
        if reply.is_ok_and(|reply| reply.json()["is_self"] == true) {
            return Ok(node);
        }
    }
    bail!("no leader")
}

/// Null if the cluster does not respond.
async fn status(bed: &Testbed) -> Value {
    let reply = bed
        .send(
            leader(bed).await.unwrap_or(0),
            Request::get("sys/replication/dr/status"),
        )
        .await;
    reply
        .map(|reply| reply.json()["data"].clone())
        .unwrap_or_default()
}
