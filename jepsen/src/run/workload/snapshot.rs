//! Saves archives in the middle of a sequence of writes, and restores them under readers.
//!
//! One client at a time runs a round on a new folder, which the readers keep listing.
//! Storage paths in an archive are not encrypted, so a save is one more listing.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use holdfast_storage::snapshot::archive::{ArchiveError, ArchiveReader};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::set::list;
use super::{BACKOFF, Client, Counter, Workload};
use crate::run::request::Request;

const PATH: &str = "sys/storage/raft/snapshot";
/// Keeps saving a growing state from crowding out the other workloads.
const ARCHIVE_BYTES_PER_SECOND: f64 = 100_000.0;

pub struct Snapshot {
    restores: bool,
    rounds: Counter,
    turn: Mutex<()>,
}

#[async_trait]
impl Workload for Snapshot {
    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        if client.is_reader() {
            list(client, client.home, &client.key(self.rounds.last())).await;
            return Ok(());
        }
        if let Ok(_turn) = self.turn.try_lock() {
            let bytes = self.round(client).await.unwrap_or(0);
            sleep(Duration::from_secs_f64(
                (bytes as f64 / ARCHIVE_BYTES_PER_SECOND).min(5.0),
            ))
            .await;
        }
        sleep(5 * BACKOFF).await;
        Ok(())
    }
}

impl Snapshot {
    pub fn new(restores: bool) -> Self {
        Self {
            restores,
            rounds: Counter::default(),
            turn: Mutex::default(),
        }
    }

    /// Returns the size of the archive.
    ///
    /// The names alternate between both ends of the alphabet. A save that scanned live state
    /// in key order would miss one name and include a later one.
    async fn round(&self, client: &mut Client) -> Option<usize> {
        let key = client.key(self.rounds.next());
        let [writer, saver, restorer] = [(); 3].map(|()| client.any_node());
        add(client, writer, &key, "azb").await?;
        let (_, saved) = tokio::join!(
            add(client, writer, &key, "ycxdwe"),
            save(client, saver, &key)
        );
        let (archive, names) = saved?;
        if self.restores {
            add(client, writer, &key, "vfu").await?;
            // A node that was wiped in the meantime would bootstrap a second cluster.
            let _owner = client.bed.nodes[restorer].owner.try_lock().ok()?;
            let restore = client.begin(restorer, "restore", &key).with(names);
            restore
                .write(Request::upload(PATH, archive.clone()).patient())
                .await;
            list(client, saver, &key).await;
            add(client, writer, &key, "g").await;
            list(client, restorer, &key).await;
        }
        Some(archive.len())
    }
}

/// Writes one secret per letter, one after the other.
async fn add(client: &Client, node: usize, key: &str, names: &str) -> Option<()> {
    for name in names.chars() {
        let request = Request::put(format!("kv/{key}/{name}"), json!({"value": 1}));
        client
            .begin(node, "add", key)
            .with(name.to_string())
            .write(request)
            .await?;
    }
    Some(())
}

async fn save(client: &Client, node: usize, key: &str) -> Option<(Bytes, Vec<String>)> {
    let mut op = client.begin(node, "save", key);
    let reply = op
        .send(Request::get(PATH).patient())
        .await
        .filter(|it| it.is_success())?;
    match tokio::task::block_in_place(|| names_in(&reply.body, key)) {
        Ok(names) => {
            op.succeed(names.clone());
            Some((reply.body, names))
        }
        Err(error) => {
            // No write explains this result, so the checker reports it.
            op.succeed([format!("invalid archive: {error}")]);
            None
        }
    }
}

pub(super) fn names_in(archive: &[u8], key: &str) -> Result<Vec<String>, ArchiveError> {
    let (folder, mut names) = (format!("/{key}/"), Vec::new());
    for entry in ArchiveReader::verify_unsealed(archive)?.entries(archive)? {
        names.extend(
            entry?
                .0
                .split_once(&folder)
                .map(|(_, name)| name.to_owned()),
        );
    }
    Ok(names)
}
