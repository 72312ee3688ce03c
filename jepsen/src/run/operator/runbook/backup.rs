//! Snapshots, database backups and storage migration: docs/operating/backup.md, restore.md,
//! ha-only.md and migration.md.

use std::fs;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use serde_json::{Value, json};

use super::Operator;
use crate::run::operator::machine::{HUNG_UP, Host};
use crate::run::operator::model::{Response, State, Stored};
use crate::run::operator::step::{Action, Step};
use crate::run::operator::violation::{Invariant, Refused};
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
        let at = action.cluster;
        let (host, token) = (self.entry(at).await?, self.token(at).await?);
        let response = response_of(&self.send_snapshot(action, host, Some(&token)).await?);
        if response.seals {
            self.await_sealing(action).await?;
        }
        Ok(response)
    }

    /// Restores a snapshot after a dry run, and returns the dry run's report.
    async fn send_snapshot(
        &self,
        action: &Action,
        host: &Host,
        token: Option<&str>,
    ) -> anyhow::Result<Value> {
        let file = Bytes::from(fs::read(self.site.directory.path().join(action.words[0]))?);
        let force = if action.step == Step::ForceRestore {
            "-force"
        } else {
            ""
        };
        let option = match action.words[1] {
            _ if self.model.lacks_drills => "",
            "preserve" => "&preserve_external=true",
            "drill" => "&drill=true",
            _ => "",
        };
        let request = |is_dry: bool| {
            let path = format!("sys/storage/raft/snapshot{force}?dry_run={is_dry}{option}");
            Request {
                token: token.map(str::to_owned),
                ..Request::upload(path, file.clone())
            }
        };
        let forecast = host.send(request(true)).await?.json()["data"].take();
        self.note(format!("# the dry run lists {}", forecast["external"]));
        // An operator goes on only after a dry run that was answered.
        ensure!(
            !forecast.is_null() || !self.doubt.borrow().is_present,
            Refused("the dry run failed".into())
        );
        self.doubt.borrow_mut().forecast = response_of(&forecast);
        self.command(host, request(false)).await?;
        ensure!(!forecast.is_null(), "only the dry run failed");
        self.check_warning(action, &forecast["external"])?;
        Ok(forecast)
    }

    /// A restore into another cluster must name the database that the copy will act on.
    fn check_warning(&self, action: &Action, external: &Value) -> anyhow::Result<()> {
        let (model, cluster) = (&self.model, self.cluster(action.cluster));
        let is_foreign = self.snapshot(action)?.data.world != cluster.stored.data.world;
        let is_copy = is_foreign || action.step == Step::Rebuild;
        let is_harmless = action.has("drill") || cluster.is_drill() || model.lacks_postgresql;
        let is_named = external
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| it["kind"] == "database");
        let claim = "a restore does not name the database that the copy will act on";
        let violation = Invariant::Outside.broken(claim, external.to_string());
        ensure!(
            !is_copy || is_harmless || is_named || model.lacks_drills,
            violation
        );
        Ok(())
    }

    /// What the action's snapshot holds.
    pub(super) fn snapshot(&self, action: &Action) -> anyhow::Result<&Stored> {
        let slot = action.snapshot().context("no snapshot")?;
        self.model.snapshots[slot].as_ref().context("no snapshot")
    }

    /// Waits until the nodes have sealed themselves, and stops them if they need another stanza.
    async fn await_sealing(&self, action: &Action) -> anyhow::Result<()> {
        let at = action.cluster;
        for host in self.hosts(at, State::Up) {
            self.eventually("a node does not seal after a restore", async || {
                if !host.is_running()? {
                    return Ok(());
                }
                let status = host.status("sys/seal-status").await?;
                (status["sealed"] == true)
                    .then_some(())
                    .context(host.name.clone())
            })
            .await?;
        }
        self.stop_for_seal(at, Some(self.snapshot(action)?));
        Ok(())
    }

    /// Stops the nodes if restored data needs another `seal` stanza.
    fn stop_for_seal(&self, at: usize, restored: Option<&Stored>) {
        if restored.is_some_and(|it| it.seal != self.cluster(at).stored.seal) {
            self.hosts(at, State::Up).for_each(|host| self.kill(host));
        }
    }

    /// Restores a snapshot into an empty node.
    pub(super) async fn rebuild(&self, action: &Action) -> anyhow::Result<()> {
        self.start(action.cluster, 0).await?;
        let host = &self.site.hosts[action.cluster][0];
        self.send_snapshot(action, host, None).await.map(drop)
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
        for _ in 0..5 {
            let says = |words| {
                outcome
                    .as_ref()
                    .is_err_and(|it| it.to_string().contains(words))
            };
            // The peer key rotates every few seconds, which the command takes for a client's write.
            if says("source changed") {
                self.hosts(other, State::Up)
                    .for_each(|host| self.kill(host));
                self.open(other).await?;
            } else if self.doubt.borrow().is_present && (says("unfinished") || says(HUNG_UP)) {
                self.prepare_resumption(at, other).await;
            } else {
                break;
            }
            outcome = self.cli_with_input(&import, (&token, &input), None).await;
        }
        match outcome {
            Err(error) if error.to_string().contains("unfinished") => {
                bail!(Invariant::Recovery.broken("an import stops halfway", error.to_string()))
            }
            outcome => outcome.and_then(|()| self.clear(other)),
        }
    }

    /// Restarts the nodes of an interrupted import. The source stays sealed, and the target's own
    /// keys open it only if nothing was restored.
    async fn prepare_resumption(&self, target: usize, source: usize) {
        tokio::time::sleep(Duration::from_secs(10)).await;
        for node in self.cluster(source).nodes(State::Up) {
            let _ = self.start(source, node).await;
        }
        let _ = self.try_open(target).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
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

/// What a restore does, by the report of its dry run.
fn response_of(forecast: &Value) -> Response {
    let external = forecast["external"].as_array().into_iter().flatten();
    let names = external.filter_map(|item| item["name"].as_str());
    Response {
        seals: forecast["seals"] == true,
        undone: names.map(str::to_owned).collect(),
        ..Response::default()
    }
}
