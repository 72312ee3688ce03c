//! Copies from volume images, and drills: docs/operating/recovery.md and backup.md.

use std::fs;

use anyhow::{Context, bail};
use serde_json::json;

use super::Operator;
use crate::run::operator::model::State;
use crate::run::operator::step::Action;
use crate::run::operator::violation::Invariant;

impl Operator<'_> {
    /// Gives the first host an image of the other cluster's active node, which keeps running.
    pub(super) async fn copy_volumes(&self, action: &Action) -> anyhow::Result<()> {
        self.clear(action.cluster)?;
        let (source, hosts) = (
            self.active(action.other()).await?,
            &self.site.hosts[action.cluster],
        );
        let (copy, id) = (&hosts[0], source.node_id.borrow().clone());
        self.note(format!(
            "cp -a {}/. {}",
            source.data().display(),
            copy.data().display()
        ));
        source.copy_to(copy)?;
        if 1 < self.cluster(action.other()).member_count() {
            let peers = json!([{"id": id, "address": copy.cluster_address.to_string()}]);
            let file = copy.data().join("raft/peers.json");
            self.note(format!("echo '{peers}' > {}", file.display()));
            fs::write(file, peers.to_string())?;
        }
        copy.node_id.replace(id);
        for host in &hosts[1..] {
            host.node_id
                .replace(format!("{}-{}", host.name, self.model.now));
        }
        Ok(())
    }

    /// Removes the stanza's setting from every node, or else ends the stored mode.
    pub(super) async fn end_drill(&self, at: usize) -> anyhow::Result<()> {
        if !self.cluster(at).has_drill_stanza {
            let body = json!({"enabled": false});
            return self
                .write(at, "sys/storage/raft/drill", body)
                .await
                .map(drop);
        }
        self.hosts(at, State::Up).for_each(|host| self.kill(host));
        (self.hosts(at, State::Removed)).try_for_each(|host| self.wipe(host))
    }

    /// Proves a snapshot with its keys. An older server can only verify its checksums.
    pub(super) async fn drill_snapshot(&self, action: &Action) -> anyhow::Result<()> {
        let (file, stored) = (action.words[0], self.snapshot(action)?);
        if self.model.lacks_drills {
            return self.snapshot_cli(&["verify", file], "").await;
        }
        let stanza = self.key_service().stanza(stored.seal, false);
        let mut failure = None;
        for &id in &stored.data.shares {
            let (flag, keys) = match stored.seal.kind {
                Some(_) => ("-config=keys", stanza.clone()),
                None => ("-unseal-key-file=keys", self.shares(id).join("\n")),
            };
            fs::write(self.site.directory.path().join("keys"), keys)?;
            match self.snapshot_cli(&["drill", flag, file], "").await {
                Ok(()) => return Ok(()),
                Err(error) => failure = Some(error.to_string()),
            }
        }
        let detail = failure.context("no key shares")?;
        bail!(Invariant::Recovery.broken("a drill rejects a usable snapshot", detail))
    }
}
