//! Mounts, purges, rolling restarts and the passing of time.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::json;
use tokio::time::sleep;

use super::{CLIENT, Operator};
use crate::run::operator::model::{MOUNTS, State};
use crate::run::operator::step::Action;
use crate::run::operator::violation::{Invariant, Refused};
use crate::run::request::Request;
use crate::scheduler;

/// The clocks advance by this much at once, and the cluster then runs for a moment.
const LEAP: Duration = Duration::from_secs(12 * 3600);
const MOMENT: Duration = Duration::from_secs(4);

impl Operator<'_> {
    pub(super) async fn change_mount(&self, action: &Action) -> anyhow::Result<()> {
        let (at, [first, second]) = (action.cluster, MOUNTS);
        let present = self
            .cluster(at)
            .stored
            .data
            .mount
            .flatten()
            .unwrap_or(first);
        let request = match action.words[0] {
            "enable" => Request::put(format!("sys/mounts/{first}"), json!({"type": "kv"})),
            "move" => Request::put("sys/remount", json!({"from": first, "to": second})),
            _ => Request::delete(format!("sys/mounts/{present}")),
        };
        let request = request.with_token(&self.token(at).await?);
        self.command(self.entry(at).await?, request).await.map(drop)
    }

    /// After a purge, no member's files may hold the ciphertext of a deleted secret.
    pub(super) async fn purge(&self, at: usize) -> anyhow::Result<()> {
        let name = format!("purged-{}-{}", self.model.now, scheduler::effect_count());
        let text = String::from_iter((0..2000).map(|_| fastrand::alphanumeric()));
        self.write(at, &format!("kv/{name}"), json!({"text": text}))
            .await?;
        let (host, token) = (self.active(at).await?, self.token(at).await?);
        let ciphertext = find(&host.data(), name.as_bytes())?
            .context("no file has the secret")?
            .1;
        self.command(
            host,
            Request::delete(format!("kv/{name}")).with_token(&token),
        )
        .await?;
        self.trigger(at, "sys/storage/raft/purge").await?;
        for host in self.hosts(at, State::Up) {
            if let Some((file, _)) = find(&host.data(), &ciphertext)? {
                bail!(Invariant::Keys.broken("a purge leaves a deleted value", file));
            }
        }
        Ok(())
    }

    /// Restarts each node with SIGTERM, while a client writes through the others.
    pub(super) async fn restart_gracefully(&self, action: &Action) -> anyhow::Result<()> {
        let (at, cluster) = (action.cluster, self.cluster(action.cluster));
        let has_spare = cluster.voter_count() < 2 * cluster.voters_up().count().saturating_sub(1);
        let is_old = self.hosts(at, State::Up).any(|it| it.is_old.get());
        let must_serve =
            has_spare && cluster.serves_clients() && !is_old && action.faults.is_empty();
        for node in cluster.nodes(State::Up) {
            let (host, is_back) = (&self.site.hosts[at][node], Cell::new(false));
            let restart = async {
                self.terminate(host);
                self.await_exit(host).await?;
                self.open_node(at, node).await?;
                // The next node may stop once this one counts in the quorum again.
                sleep(Duration::from_secs(1)).await;
                is_back.set(true);
                Ok(())
            };
            let write = async |other: &crate::run::operator::machine::Host| {
                while must_serve && other.number != host.number && !is_back.get() {
                    let request = Request::put("kv/restart", json!({"a": 1})).with_token(CLIENT);
                    let broken = |it| {
                        Invariant::Recovery
                            .broken("a rolling restart fails a request", format!("{it:#}"))
                    };
                    other.call(request).await.map_err(broken)?;
                    sleep(Duration::from_millis(5)).await;
                }
                anyhow::Ok(())
            };
            let clients = futures_util::future::try_join_all(self.hosts(at, State::Up).map(write));
            tokio::try_join!(restart, clients)?;
        }
        Ok(())
    }

    /// Stops a node, which then starts as the other release.
    pub(super) fn switch_version(&self, action: &Action) {
        let host = &self.site.hosts[action.cluster][action.node()];
        self.kill(host);
        host.is_old.set(!host.is_old.get());
    }

    pub(super) async fn pass_time(&self, action: &Action) -> anyhow::Result<()> {
        let word = action.words[0];
        let count: u64 = word[..word.len() - 1].parse()?;
        ensure!(
            scheduler::is_active(),
            Refused("time passes only under the scheduler".into())
        );
        if word.ends_with('s') {
            sleep(Duration::from_secs(count)).await;
            return Ok(());
        }
        for _ in 0..count * 24 * 3600 / LEAP.as_secs() {
            scheduler::command(format!("pass {}", LEAP.as_nanos()));
            sleep(MOMENT).await;
        }
        Ok(())
    }
}

/// The first file below `folder` that holds `needle`, with some of the bytes that follow it.
fn find(folder: &Path, needle: &[u8]) -> anyhow::Result<Option<(String, Vec<u8>)>> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        let found = match path.is_dir() {
            true => find(&path, needle)?,
            false => {
                let bytes = std::fs::read(&path).unwrap_or_default();
                let start = memchr::memmem::rfind(&bytes, needle);
                let following =
                    start.map(|it| bytes.iter().skip(it + 300).take(32).copied().collect());
                following.map(|it| (path.display().to_string(), it))
            }
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}
