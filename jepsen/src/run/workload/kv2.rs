//! Races the writes, deletions and metadata changes of a KV version 2 secret, and reads its
//! versions, its metadata and its folder.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use async_trait::async_trait;
use fastrand::Rng;
use futures_util::future::{join_all, try_join_all};
use jepsen::store::Outcome;
use serde_json::{Value, json};

use super::episodes::{Episode, Progress};
use super::{Client, Counter};
use crate::client::Reply;
use crate::run::checker::REFUSED;
use crate::run::checker::kv2::{Call, Status};
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const MOUNT: &str = "versioned";
const STEPS: usize = 8;
/// The server caches the listing of a folder with more than 128 names.
const LARGE_FOLDER_NAMES: usize = 130;

pub struct Secret {
    key: String,
    folder: String,
    /// Begins with the key and a dot, so that it sorts right after them.
    name: String,
    fields: Counter,
    /// The version of the last acknowledged write.
    latest: AtomicU64,
}

#[async_trait]
impl Episode for Secret {
    type Setting = ();

    const SOLO_STEPS: usize = 50;

    async fn set_up(bed: &Testbed) -> anyhow::Result<()> {
        let mount = json!({"type": "kv", "options": {"version": "2"}});
        bed.provision(Request::put(format!("sys/mounts/{MOUNT}"), mount))
            .await?;
        let fill = |number| {
            let path = format!("{MOUNT}/data/large/{number}");
            bed.provision(Request::put(path, json!({"data": {}})))
        };
        // The first write creates the mount's keys.
        fill(0).await?;
        try_join_all((1..LARGE_FOLDER_NAMES).map(fill))
            .await
            .map(drop)
    }

    async fn begin((): &(), client: &mut Client, key: String) -> Option<Self> {
        let (folder, name) = match client.rng.u8(..3) {
            0 => (key.clone(), format!("{key}.secret")),
            1 => ("large".to_owned(), format!("{key}.secret")),
            _ => ("large".to_owned(), format!("{key}.folder/secret")),
        };
        Some(Self {
            key,
            folder,
            name,
            fields: Counter::default(),
            latest: AtomicU64::new(0),
        })
    }

    async fn advance(&self, client: &mut Client, step: usize) -> Progress {
        let is_last = step + 1 == STEPS;
        let mut calls = Vec::new();
        for _ in 0..client.rng.usize(1..=3) {
            calls.push((client.target(), self.draw_change(&mut client.rng)));
        }
        // Keeps the large folder from growing with the length of the run.
        if is_last && self.folder != self.key {
            calls[0].1 = Call::DeleteMetadata;
        }
        let calls = calls
            .into_iter()
            .map(|(node, call)| self.call(client, node, call));
        Progress::after(&join_all(calls).await, is_last)
    }

    async fn probe(&self, client: &Client, node: usize, mut rng: Rng) {
        let call = match rng.u8(..7) {
            0 => Call::Get { version: 0 },
            1 => Call::Get {
                version: self.draw_version(&mut rng),
            },
            2 | 3 => Call::GetMetadata,
            _ => Call::List,
        };
        self.call(client, node, call).await;
    }

    async fn audit(&self, client: &Client) -> Option<()> {
        for call in [Call::Get { version: 0 }, Call::GetMetadata, Call::List] {
            (self.call(client, client.home, call).await == Outcome::Ok).then_some(())?;
        }
        Some(())
    }
}

impl Secret {
    fn draw_version(&self, rng: &mut Rng) -> u64 {
        self.latest.load(SeqCst).saturating_sub(rng.u64(..3)).max(1)
    }

    fn draw_change(&self, rng: &mut Rng) -> Call {
        let field = self.fields.next();
        let mut versions = vec![self.draw_version(rng), self.draw_version(rng)];
        versions.truncate(rng.usize(1..=2));
        versions.dedup();
        match rng.u8(..19) {
            0..4 => Call::Put { field, cas: None },
            4 => Call::Put {
                field,
                cas: Some(self.latest.load(SeqCst)),
            },
            5 | 6 => Call::Patch { field },
            7 => Call::DeleteLatest,
            8 | 9 => Call::Delete { versions },
            10 | 11 => Call::Undelete { versions },
            12 | 13 => Call::Destroy { versions },
            14 => Call::PutMetadata { field },
            15 => Call::PatchMetadata { field },
            16 => Call::LimitVersions { max: rng.u64(1..4) },
            _ => Call::DeleteMetadata,
        }
    }

    async fn call(&self, client: &Client, node: usize, call: Call) -> Outcome {
        let interpret = |reply: &Reply| self.result(&call, reply);
        client
            .perform(node, &self.key, &call, self.request(&call), interpret)
            .await
    }

    fn request(&self, call: &Call) -> Request {
        let Self {
            key, folder, name, ..
        } = self;
        let at = |route: &str| format!("{MOUNT}/{route}/{folder}/{name}");
        let one = |field: &u64| json!({field.to_string(): "x"});
        let put = |route, versions| Request::put(at(route), json!({"versions": versions}));
        match call {
            Call::Put { field, cas } => {
                let options = cas.map_or(json!({}), |cas| json!({"cas": cas}));
                Request::put(at("data"), json!({"data": one(field), "options": options}))
            }
            Call::Patch { field } => Request::patch(at("data"), json!({"data": one(field)})),
            Call::DeleteLatest => Request::delete(at("data")),
            Call::Delete { versions } => put("delete", versions),
            Call::Undelete { versions } => put("undelete", versions),
            Call::Destroy { versions } => put("destroy", versions),
            Call::PutMetadata { field } => {
                Request::put(at("metadata"), json!({"custom_metadata": one(field)}))
            }
            Call::PatchMetadata { field } => {
                Request::patch(at("metadata"), json!({"custom_metadata": one(field)}))
            }
            Call::LimitVersions { max } => {
                Request::put(at("metadata"), json!({"max_versions": max}))
            }
            Call::DeleteMetadata => Request::delete(at("metadata")),
            Call::Get { version } => Request::get(format!("{}?version={version}", at("data"))),
            Call::GetMetadata => Request::get(at("metadata")),
            Call::List => Request::get(format!(
                "{MOUNT}/metadata/{folder}/?list=true&after={key}.&limit=1"
            )),
        }
    }

    /// The response in the model's terms; `None` if it says nothing about the secret.
    fn result(&self, call: &Call, reply: &Reply) -> Option<Value> {
        // No state of the model explains this error.
        if reply.says("could not find version data") {
            return Some(json!("a version without data"));
        }
        if !reply.is_success() && !reply.is_absent() && !reply.says("check-and-set") {
            return None;
        }
        let data = &reply.json()["data"];
        Some(match call {
            Call::List => {
                let first = data["keys"][0].as_str();
                json!(first.is_some_and(|it| self.name.starts_with(it)))
            }
            Call::Get { .. } | Call::GetMetadata if data.is_null() => Value::Null,
            Call::Get { .. } => json!({
                "version": data["metadata"]["version"],
                "status": status(&data["metadata"]),
                "fields": data["data"].is_object().then(|| numbers(&data["data"])),
                "custom": numbers(&data["metadata"]["custom_metadata"]),
            }),
            Call::GetMetadata => {
                let versions = numbers(&data["versions"]).into_iter();
                let versions = versions.map(|it| (it, status(&data["versions"][it.to_string()])));
                json!({
                    "current": data["current_version"],
                    "versions": Vec::from_iter(versions),
                    "custom": numbers(&data["custom_metadata"]),
                    "max_versions": data["max_versions"],
                    "metadata_version": data["current_metadata_version"],
                })
            }
            _ if !reply.is_success() => json!(REFUSED),
            Call::Put { .. } | Call::Patch { .. } => {
                self.latest
                    .store(data["version"].as_u64().unwrap_or(0), SeqCst);
                data["version"].clone()
            }
            _ => Value::Null,
        })
    }
}

/// The keys of an object.
fn numbers(object: &Value) -> BTreeSet<u64> {
    let keys = object.as_object().into_iter().flat_map(|it| it.keys());
    keys.filter_map(|key| key.parse().ok()).collect()
}

fn status(version: &Value) -> Status {
    match (version["destroyed"] == true, version["deletion_time"] == "") {
        (true, _) => Status::Destroyed,
        (false, true) => Status::Live,
        (false, false) => Status::Deleted,
    }
}
