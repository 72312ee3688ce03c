//! Adds unique secrets under a continuous schedule, and recovers random earlier instants.
//!
//! During the faults it reads the names in each recovered archive. Afterwards it restores some, in
//! any order, and lists what the cluster then holds.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use holdfast_formats::timestamp::Timestamp;
use jepsen::store::Micros;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::snapshot::names_in;
use super::{BACKOFF, Client, Counter, Workload};
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const PATH: &str = "sys/storage/raft/snapshot";
const FOLDER: &str = "point-in-time";
/// Keeps the archives small.
const WRITE_PAUSE: Duration = Duration::from_millis(30);
/// Through each node.
const RESTORES: u64 = 3;

#[derive(Default)]
pub struct PointInTime {
    elements: Counter,
    instants: Mutex<Vec<Instant>>,
    restore_turn: tokio::sync::Mutex<()>,
}

/// A reading of the wall clock, between two of the recorder's.
#[derive(Clone, Copy)]
struct Instant {
    before: Micros,
    time: Timestamp,
    after: Micros,
}

#[async_trait]
impl Workload for PointInTime {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        let schedule = json!({
            "continuous": true, "interval": 20, "retain": 1000, "storage_type": "local",
            "path_prefix": std::path::absolute(bed.directory.path().join("backups"))?,
            "local_max_space": 1_u64 << 40,
        });
        let path = "sys/storage/raft/snapshot-auto/config/continuous";
        bed.provision(Request::put(path, schedule)).await
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        if client.is_reader() {
            sleep(10 * BACKOFF).await;
            let rng = client.rng.fork();
            self.recover(client, client.home, rng).await;
            return Ok(());
        }
        let element = self.elements.next();
        let request = Request::put(format!("kv/{FOLDER}/{element}"), json!({"value": 1}));
        let add = client.begin(client.home, "add", FOLDER).with(element);
        add.write(request).await;
        // Right after an acknowledgement is where a late timestamp would show.
        self.note_instant(&client.bed);
        sleep(WRITE_PAUSE).await;
        Ok(())
    }

    fn objects(&self) -> u64 {
        RESTORES
    }

    async fn final_read(&self, client: &Client, _object: u64) -> Option<()> {
        let _turn = self.restore_turn.lock().await;
        let rng = fastrand::Rng::with_seed(client.bed.options.seed ^ self.elements.next());
        let (instant, archive) = self.recover(client, client.home, rng).await?;
        let restore = client.begin(client.home, "restore", FOLDER);
        restore
            .write(Request::upload(PATH, archive).patient())
            .await?;
        let names = |data: &Value| {
            let keys = data["keys"].as_array().into_iter().flatten();
            instant.with(keys.filter_map(Value::as_str))
        };
        let list = client.begin(client.home, "recover", FOLDER);
        let request = Request::get(format!("kv/{FOLDER}/?list=true"));
        list.read(request, names).await.map(drop)
    }
}

impl PointInTime {
    fn note_instant(&self, bed: &Testbed) {
        let before = bed.recorder.now();
        let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let instant = Instant {
            before,
            time: Timestamp {
                seconds: since.as_secs() as i64,
                nanoseconds: since.subsec_nanos(),
            },
            after: bed.recorder.now(),
        };
        self.instants.lock().expect("not poisoned").push(instant);
    }

    /// Fetches the archive of a random instant, half of the time one of the latest.
    async fn recover(
        &self,
        client: &Client,
        node: usize,
        mut rng: fastrand::Rng,
    ) -> Option<(Instant, Bytes)> {
        let instant = {
            let instants = self.instants.lock().expect("not poisoned");
            let from = instants
                .len()
                .saturating_sub(if rng.bool() { 200 } else { usize::MAX });
            *rng.choice(&instants[from..])?
        };
        let mut op = client.begin(node, "recover", FOLDER);
        let request = Request::get(format!("{PATH}?at={}", instant.time));
        let reply = op.send(request.patient()).await?;
        // A gap is a legal answer, but damage is not: nothing here touches the destination.
        let names = match reply.is_success() {
            true => tokio::task::block_in_place(|| names_in(&reply.body, FOLDER)),
            false if reply.says(".changes") || reply.says("do not lead") => {
                op.succeed(json!({"error": reply.to_string()}));
                return None;
            }
            false => return None,
        };
        op.succeed(match &names {
            Ok(names) => instant.with(names.iter().map(String::as_str)),
            Err(error) => json!({"error": error.to_string()}),
        });
        Some((instant, reply.body))
    }
}

impl Instant {
    /// The value of a `recover`, with the elements as inclusive ranges.
    fn with<'a>(self, names: impl Iterator<Item = &'a str>) -> Value {
        let mut elements: Vec<u64> = names.map(|name| name.parse().unwrap_or(0)).collect();
        elements.sort_unstable();
        let runs = elements.chunk_by(|one, next| one + 1 == *next);
        let ranges = Vec::from_iter(runs.map(|run| [run[0], run[run.len() - 1]]));
        json!({"before": self.before, "after": self.after, "elements": ranges})
    }
}
