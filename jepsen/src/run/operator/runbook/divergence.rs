//! Changes the files of stopped nodes under valid checksums, as bad memory or a bug would, and checks
//! that no client gets the result.

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_consensus::types::Pair;
use holdfast_disk::RealDisk;
use holdfast_storage::snapshot::SnapshotDirectory;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::sickness::FILLERS;
use super::{CLIENT, Operator, ROOT};
use crate::run::operator::fault::{Fault, Kind, Target};
use crate::run::operator::machine::Host;
use crate::run::operator::model::State;
use crate::run::operator::step::Action;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;
use crate::scheduler;

/// The secret whose last letter changes. Its neighbours keep it from the end of a block.
const CANARY: &str = "canary-m-singing-a";
const NEIGHBOURS: [&str; 2] = ["canary-a", "canary-z"];
/// More entries than lie between two comparisons of the digests, or between two snapshots.
const ENTRIES: usize = 260;
const PAGE_BYTES: usize = 4096;
/// For a node to replace its state, and for a lease to end after its time.
const BOUND: Duration = Duration::from_secs(20);
const EXPIRY_BOUND: Duration = Duration::from_secs(6);

impl Operator<'_> {
    pub(super) async fn diverge(&self, action: &Action) -> anyhow::Result<()> {
        let at = action.cluster;
        let hosts = Vec::from_iter(self.hosts(at, State::Up));
        hosts.iter().for_each(|host| host.may_diverge.set(true));
        for name in NEIGHBOURS.into_iter().chain([CANARY]) {
            self.request(at, &format!("kv/{name}"), json!({"a": 1}))
                .await?;
        }
        match action.words[0] {
            "outvoted" => self.outvote(at, hosts[0]).await?,
            "inconsistent" => self.change_a_table(action, hosts[0]).await?,
            "disputed" => self.dispute(at, &hosts).await?,
            _ => return self.lose_leases(at, &hosts).await,
        }
        let agrees = async || {
            let result = self.verify(at).await?;
            let mut members = result["members"].as_array().into_iter().flatten();
            ensure!(members.all(|it| it["status"] == "ok"), "{result}");
            Ok(())
        };
        self.eventually("the members do not agree again", agrees)
            .await
    }

    async fn verify(&self, at: usize) -> anyhow::Result<Value> {
        Ok(self.write(at, "sys/storage/raft/verify", json!({})).await?["data"].take())
    }

    /// Writes enough entries that change next to nothing.
    async fn advance(&self, at: usize) -> anyhow::Result<()> {
        self.fill(at, "tick", ENTRIES, 1).await
    }

    async fn outvote(&self, at: usize, host: &Host) -> anyhow::Result<()> {
        // Digests are also compared after an election, which would end the node before it is open.
        let peer = self.hosts(at, State::Up).nth(1).context("no peer")?;
        self.make_leader(at, peer).await?;
        self.advance(at).await?;
        self.rename_canary(host, 'b')?;
        self.open(at).await?;
        host.may_exit.set(true);
        self.advance(at).await?;
        let claim = "a diverged node goes on";
        ensure!(
            !host.is_running()?,
            Invariant::Diagnosis.broken(claim, &host.name)
        );
        // The replacement is interrupted once, at a step that the seed chooses.
        let kill = [Fault::new(Kind::Kill, Target::It, fastrand::u64(1..60), 1)];
        let ((end, is_over), struck) = (watch::channel(false), RefCell::default());
        let heal = async {
            let outcome = self.await_replacement(at, host, true).await;
            end.send_replace(true);
            outcome
        };
        let (healed, injected) = tokio::join!(heal, self.inject((at, &kill), &is_over, &struck));
        healed.and(injected)
    }

    /// Waits until `host` has a peer's state and its old files. `is_known`: it knew from its start
    /// that its own was wrong.
    async fn await_replacement(
        &self,
        at: usize,
        host: &Host,
        is_known: bool,
    ) -> anyhow::Result<()> {
        let attempt = async || {
            let _ = self.try_open(at).await;
            let read = Request::get(format!("kv/{CANARY}")).with_token(CLIENT);
            let reply = host.send(read).await?;
            let claim = "a diverged node serves its state";
            ensure!(
                !(is_known && reply.is_absent()),
                Invariant::Durability.broken(claim, &host.name)
            );
            let warnings = host.status("sys/health").await?["warnings"].take();
            ensure!(
                reply.is_success() && warnings.is_null(),
                "{reply}; {warnings}"
            );
            let kept = fs::read_dir(host.data().join("diverged"))?.flatten();
            let mut files = kept
                .flat_map(|it| fs::read_dir(it.path().join("snapshots")))
                .flatten();
            files.next().map(drop).context("it has kept no file")
        };
        let claim = "a diverged node does not replace its state";
        Invariant::Liveness.within(BOUND, claim, attempt).await
    }

    async fn change_a_table(&self, action: &Action, host: &Host) -> anyhow::Result<()> {
        let at = action.cluster;
        self.fill(at, "filler", FILLERS, 1000).await?;
        self.kill(host);
        self.note(format!(
            "# change one letter of a key in the tables of {}",
            host.name
        ));
        for (id, path) in tables(host)? {
            let mut bytes = fs::read(&path)?;
            for (position, page) in (0..).zip(bytes.chunks_mut(PAGE_BYTES)) {
                if let Some(start) = memchr::memmem::find(page, b"singing-a") {
                    page[start + "singing-".len()] = b'b';
                    let (payload, checksum) = page.split_at_mut(PAGE_BYTES - 8);
                    let sum = xxh3_64_with_seed(payload, id.rotate_left(32) ^ position);
                    checksum.copy_from_slice(&sum.to_le_bytes());
                }
            }
            fs::write(path, bytes)?;
        }
        self.open(at).await?;
        self.make_leader(at, host).await?;
        let unnoticed =
            |detail| Invariant::Durability.broken("a changed key is not noticed", detail);
        match action.words[1] {
            "by-backup" => {
                let reply = host
                    .send(Request::get("sys/storage/raft/snapshot").with_token(ROOT))
                    .await?;
                ensure!(
                    !reply.is_success(),
                    unnoticed("the backup got 200".to_owned())
                );
            }
            "by-verify" => {
                let result = self.verify(at).await?;
                ensure!(
                    result["differing"] == json!([host.name]),
                    unnoticed(result.to_string())
                );
            }
            "by-scrub" => {
                let hour = Duration::from_secs(3600);
                drop(scheduler::command(format!("pass {}", hour.as_nanos())));
            }
            // Overwritten values cause a merge of all tables.
            _ => self.fill(at, "filler", 3 * FILLERS / 2, 1000).await?,
        }
        self.await_replacement(at, host, false).await
    }

    async fn make_leader(&self, at: usize, host: &Host) -> anyhow::Result<()> {
        let body = json!({"server_id": host.node_id.borrow().clone()});
        let transfer = async || {
            self.write(at, "sys/storage/raft/transfer-leader", body.clone())
                .await?;
            ensure!(
                self.find_active(at).await?.number == host.number,
                "another node leads"
            );
            Ok(())
        };
        self.eventually("a voter does not take over", transfer)
            .await
    }

    async fn dispute(&self, at: usize, hosts: &[&Host]) -> anyhow::Result<()> {
        self.advance(at).await?;
        self.rename_canary(hosts[1], 'b')?;
        self.rename_canary(hosts[2], 'c')?;
        self.open(at).await?;
        self.advance(at).await?;
        for is_restarted in [false, true] {
            if is_restarted {
                hosts.iter().for_each(|host| self.kill(host));
                self.open(at).await?;
            }
            let all_warn = async || {
                for host in hosts {
                    let warnings = host.status("sys/health").await?["warnings"].to_string();
                    ensure!(
                        warnings.contains("no majority"),
                        "{}: {warnings}",
                        host.name
                    );
                    ensure!(
                        !host.data().join("diverged").exists(),
                        "{} lost its state",
                        host.name
                    );
                }
                Ok(())
            };
            let claim = "a node does not report that the states differ";
            Invariant::Diagnosis.within(BOUND, claim, all_warn).await?;
            sleep(Duration::from_secs(1)).await;
        }
        let (result, names) = (
            self.verify(at).await?,
            hosts.iter().map(|it| it.name.clone()),
        );
        let mut differing: Vec<String> = serde_json::from_value(result["differing"].clone())?;
        differing.sort();
        let claim = "verify does not name the members that differ";
        ensure!(
            names.eq(differing),
            Invariant::Diagnosis.broken(claim, result.to_string())
        );
        // The operator follows the warning.
        self.make_leader(at, hosts[0]).await?;
        let address = format!("-address={}", hosts[0].url());
        self.snapshot_cli(&["save", &address, "chosen.snap"], ROOT)
            .await?;
        self.snapshot_cli(&["restore", &address, "chosen.snap"], ROOT)
            .await
    }

    /// Stops a node, and writes its snapshots again with another last letter of the canary's key.
    fn rename_canary(&self, host: &Host, letter: char) -> anyhow::Result<()> {
        self.kill(host);
        self.note(format!(
            "# change one letter of a key in the snapshots of {}",
            host.name
        ));
        let folder =
            SnapshotDirectory::open(Arc::new(RealDisk::new()), &host.data().join("snapshots"))?;
        let newest = folder.newest().context("it has no snapshot")?;
        let mut writer = folder.writer(newest.cluster, newest.meta.clone(), newest.state)?;
        for record in folder.reader(&newest)? {
            let mut record = record?;
            let key = record
                .pair
                .key()
                .replace("singing-a", &format!("singing-{letter}"));
            record.pair = Pair::new(&key, record.pair.value());
            writer.add(&record)?;
        }
        Ok(writer.finish().map(drop)?)
    }

    /// Two nodes lose many leases while the third is down. Another lease still ends in time.
    async fn lose_leases(&self, at: usize, hosts: &[&Host]) -> anyhow::Result<()> {
        let (host, create) = (self.active(at).await?, "auth/token/create-orphan");
        self.note(format!("# create {FILLERS} tokens"));
        for _ in 0..FILLERS {
            let body = json!({"policies": ["default"], "ttl": "1000h"});
            host.call(Request::put(create, body).with_token(ROOT))
                .await?;
        }
        // Afterwards the log has no copy of them.
        self.trigger(at, "sys/storage/raft/purge").await?;
        hosts.iter().for_each(|host| self.kill(host));
        hosts[2].is_held_down.set(true);
        for host in &hosts[..2] {
            self.note(format!("# overwrite leases in the tables of {}", host.name));
            for (_, path) in tables(host)? {
                let mut bytes = fs::read(&path)?;
                let first = memchr::memmem::find(&bytes, b"expire/id/").unwrap_or(bytes.len());
                let lost = bytes
                    .iter_mut()
                    .skip(first + PAGE_BYTES)
                    .take(20 * PAGE_BYTES);
                lost.for_each(|byte| *byte = 0);
                fs::write(path, bytes)?;
            }
        }
        let outcome = self.expire_beside_lost_leases(at).await;
        hosts[2].is_held_down.set(false);
        outcome
    }

    async fn expire_beside_lost_leases(&self, at: usize) -> anyhow::Result<()> {
        tokio::try_join!(self.open_node(at, 0), self.open_node(at, 1))?;
        let (host, body) = (
            self.active(at).await?,
            json!({"policies": ["default"], "ttl": "2s"}),
        );
        host.call(Request::put("auth/token/create/filler", body).with_token(ROOT))
            .await?;
        let has_expired = async || {
            let list = Request::get("sys/leases/lookup/auth/token/create/filler/?list=true");
            let reply = host.send(list.with_token(ROOT)).await?;
            let is_empty = reply.is_success() && reply.json()["data"]["keys"][0].is_null();
            ensure!(is_empty || reply.is_absent(), "{reply}");
            Ok(())
        };
        let claim = "lost leases delay the expiry of another";
        Invariant::Liveness
            .within(EXPIRY_BOUND, claim, has_expired)
            .await?;
        ensure!(
            host.log().contains("failed to read a lease"),
            "{} has lost no lease",
            host.name
        );
        Ok(())
    }
}

/// The id and the file of each table of a node.
fn tables(host: &Host) -> anyhow::Result<Vec<(u64, PathBuf)>> {
    let table = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        Some((
            name.strip_prefix("table-")?
                .strip_suffix(".tbl")?
                .parse()
                .ok()?,
            entry.path(),
        ))
    };
    Ok(fs::read_dir(host.data().join("snapshots"))?
        .flatten()
        .filter_map(table)
        .collect())
}
