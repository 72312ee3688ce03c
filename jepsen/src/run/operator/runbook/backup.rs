//! Snapshots, database backups and storage migration: docs/operating/backup.md, ha-only.md
//! and migration.md.

use std::fs;

use anyhow::{Context, bail};
use serde_json::json;

use super::Operator;
use crate::run::operator::model::{Response, State, Stored};
use crate::run::operator::step::{Action, Step};
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

const BOOTSTRAP: &str = "sys/storage/raft/bootstrap";

impl Operator<'_> {
    pub(super) async fn save(&self, action: &Action) -> anyhow::Result<()> {
        let (at, directory) = (action.cluster, self.site.directory.path());
        let address = format!("-address={}", self.active(at).await?.url());
        let (token, snapshot) = (self.token(at).await?, ["operator", "raft", "snapshot"]);
        let (target, stdout) = match action.has("stdout") {
            true => ("stdout", Some("new")),
            false => ("new", None),
        };
        // A link of the walk's own stands in for /dev/stdout, which a faulty command replaces.
        let _ = fs::remove_file(directory.join("stdout"));
        std::os::unix::fs::symlink("/proc/self/fd/1", directory.join("stdout"))?;
        let save = [&snapshot[..], &["save", &address, target]].concat();
        self.cli(&save, &token, stdout).await?;
        let verify = [&snapshot[..], &["verify", "new"]].concat();
        if let Err(error) = self.cli(&verify, "", None).await {
            bail!(Invariant::Durability.broken("a saved snapshot is invalid", error.to_string()));
        }
        self.note(format!("mv new {}", action.words[0]));
        Ok(fs::rename(
            directory.join("new"),
            directory.join(action.words[0]),
        )?)
    }

    pub(super) async fn restore(&self, action: &Action) -> anyhow::Result<Response> {
        let (host, token) = (
            self.active(action.cluster).await?,
            self.token(action.cluster).await?,
        );
        let suffix = if action.step == Step::ForceRestore {
            "-force"
        } else {
            ""
        };
        let dry_run = self.upload(action, &format!("{suffix}?dry_run=true"))?;
        let forecast = host.send(dry_run.with_token(&token)).await?.json();
        let request = self.upload(action, suffix)?.with_token(&token);
        self.command(host, request).await?;
        let seals = forecast["data"]["seals"] == true;
        if seals {
            self.await_sealing(action).await?;
        }
        Ok(Response {
            seals,
            ..Response::default()
        })
    }

    /// Waits until the nodes have sealed themselves, and stops them if they need another stanza.
    async fn await_sealing(&self, action: &Action) -> anyhow::Result<()> {
        let at = action.cluster;
        for host in self.hosts(at, State::Up) {
            self.eventually("a node does not seal after a restore", async || {
                let status = host.status("sys/seal-status").await?;
                (status["sealed"] == true)
                    .then_some(())
                    .context(host.name.clone())
            })
            .await?;
        }
        let snapshot = action
            .snapshot()
            .and_then(|it| self.model.snapshots[it].as_ref());
        self.stop_for_seal(at, snapshot);
        Ok(())
    }

    /// Stops the nodes if restored data needs another `seal` stanza.
    fn stop_for_seal(&self, at: usize, restored: Option<&Stored>) {
        if restored.is_some_and(|it| it.seal != self.cluster(at).stored.seal) {
            self.hosts(at, State::Up).for_each(|host| self.kill(host));
        }
    }

    fn upload(&self, action: &Action, suffix: &str) -> anyhow::Result<Request> {
        let file = fs::read(self.site.directory.path().join(action.words[0]))?;
        Ok(Request::upload(
            format!("sys/storage/raft/snapshot{suffix}"),
            file.into(),
        ))
    }

    /// Restores a snapshot into an empty node.
    pub(super) async fn rebuild(&self, action: &Action) -> anyhow::Result<()> {
        self.start(action.cluster, 0).await?;
        let host = &self.site.hosts[action.cluster][0];
        self.command(host, self.upload(action, "")?).await.map(drop)
    }

    /// Moves the other cluster into this one, and then discards its nodes.
    pub(super) async fn import(&self, action: &Action) -> anyhow::Result<()> {
        let (at, other) = (action.cluster, action.other());
        let from = format!("-from={}", self.active(other).await?.url());
        let address = format!("-address={}", self.active(at).await?.url());
        let folder = format!("-work-dir=import-{}", self.model.now);
        let mut input = vec![self.token(other).await?];
        input.extend(self.shares(self.cluster(other).stored.data.shares[0]));
        let import = [
            "operator",
            "import",
            &from,
            &address,
            &folder,
            "-overwrite",
            "-yes",
        ];
        let (token, input) = (self.token(at).await?, input.join("\n"));
        let mut outcome = self.cli_with_input(&import, (&token, &input), None).await;
        // The peer key rotates every few seconds, which the command takes for a client's write.
        for _ in 0..5 {
            if !outcome
                .as_ref()
                .is_err_and(|it| it.to_string().contains("source changed"))
            {
                break;
            }
            self.hosts(other, State::Up)
                .for_each(|host| self.kill(host));
            self.open(other).await?;
            outcome = self.cli_with_input(&import, (&token, &input), None).await;
        }
        match outcome {
            Err(error) if error.to_string().contains("unfinished") => {
                bail!(Invariant::Recovery.broken("an import stops halfway", error.to_string()))
            }
            outcome => outcome.and_then(|()| self.clear(other)),
        }
    }

    /// Backs up a cluster's table, or restores it under the running servers.
    pub(super) async fn copy_table(&self, action: &Action) -> anyhow::Result<()> {
        let cluster = self.cluster(action.cluster);
        let table = self.site.table(cluster.table.context("no table")?);
        let backup = format!("{table}_backup");
        let sql = match action.step {
            Step::BackUpDatabase => {
                format!("DROP TABLE IF EXISTS {backup}; CREATE TABLE {backup} AS TABLE {table}")
            }
            _ => format!("LOCK {table}; DELETE FROM {table}; INSERT INTO {table} TABLE {backup}"),
        };
        self.note(format!("psql -c '{sql}'"));
        self.machine.database()?.execute(&sql).await?;
        if action.step == Step::RestoreDatabase {
            self.stop_for_seal(action.cluster, cluster.database_backup.as_ref());
        }
        Ok(())
    }

    /// Moves the data from Raft to PostgreSQL, or back.
    pub(super) async fn migrate_storage(&self, at: usize) -> anyhow::Result<()> {
        let (hosts, source) = (&self.site.hosts[at], self.active(at).await?.data());
        self.hosts(at, State::Up).for_each(|host| self.kill(host));
        hosts[0].volume()?;
        let (copy, id) = (
            hosts[0].root.join("copy"),
            hosts[0].node_id.borrow().clone(),
        );
        let raft = |path| format!("\"raft\" {{\n  path = {path:?}\n  node_id = {id:?}\n}}\n");
        let (source, destination) = match self.cluster(at).table {
            Some(table) => (self.table_stanza(table)?, raft(&copy)),
            None => (
                format!("\"raft\" {{ path = {source:?} }}\n"),
                self.table_stanza(self.model.now)?,
            ),
        };
        let address = format!("cluster_addr = \"https://{}\"\n", hosts[0].cluster_address);
        let plan = format!("storage_source {source}storage_destination {destination}{address}");
        fs::write(self.site.directory.path().join("migrate.hcl"), plan)?;
        fs::create_dir_all(&copy)?;
        self.cli(&["operator", "migrate", "-config=migrate.hcl"], "", None)
            .await?;
        hosts.iter().try_for_each(|host| self.wipe(host))?;
        Ok(fs::rename(copy, hosts[0].data())?)
    }

    /// Makes the first node a new cluster over the data in its table, if it has one.
    pub(super) async fn bootstrap(&self, action: &Action) -> anyhow::Result<()> {
        let (at, host) = (action.cluster, &self.site.hosts[action.cluster][0]);
        self.open_node(at, 0).await?;
        if self.cluster(at).table.is_none() {
            return Ok(());
        }
        if action.step == Step::MigrateStorage {
            return (self.command(host, Request::put(BOOTSTRAP, json!({}))).await).map(drop);
        }
        let request = |body| Request::put(format!("{BOOTSTRAP}?force=true"), body);
        for token in self.tokens() {
            let with_token = request(json!({})).with_token(&token);
            if self.command(host, with_token).await.is_ok() {
                return Ok(());
            }
        }
        let keys = self.shares(self.cluster(at).stored.data.shares[0]);
        if keys.is_empty() {
            let marker = host.data().join("raft/force-bootstrap");
            self.note(format!("touch {}", marker.display()));
            fs::write(marker, "")?;
            self.command(host, request(json!({}))).await?;
        }
        for key in keys {
            self.command(host, request(json!({"key": key}))).await?;
        }
        Ok(())
    }
}
