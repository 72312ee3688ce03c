//! Clients race to replace the version of an ACL policy or a KV version 2 secret.
//!
//! The history holds values as `VERSION:ID`, with an id unique to the write. The checker
//! therefore also notices a version that is skipped or assigned twice.

use async_trait::async_trait;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{Client, Counter, Workload};
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const ATTEMPTS_PER_KEY: u64 = 100;

/// An API with check-and-set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Api {
    Policy,
    Kv2,
}

pub struct Cas {
    api: Api,
    attempts: Counter,
    active_keys: u64,
}

#[async_trait]
impl Workload for Cas {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        if self.api == Api::Kv2 {
            let mount = json!({"type": "kv", "options": {"version": "2"}});
            bed.provision(Request::put("sys/mounts/kv2", mount)).await?;
        }
        Ok(())
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        let object = self.objects() - client.rng.u64(1..=self.active_keys);
        let key = client.key(object);
        // A writer reads elsewhere, so it still writes through a node that cannot read.
        let other = client.any_node();
        if client.is_reader() {
            self.read(client, client.home, &key).await;
        } else if let Some(current) = self.read(client, other, &key).await {
            let rival = client.rng.bool().then_some(other);
            let nodes = rival.into_iter().chain([client.home]);
            join_all(nodes.map(|node| self.replace(client, node, &key, &current))).await;
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        self.attempts.last() / ATTEMPTS_PER_KEY + self.active_keys
    }

    async fn final_read(&self, client: &Client, object: u64) -> Option<()> {
        self.read(client, client.home, &client.key(object))
            .await
            .map(drop)
    }
}

impl Cas {
    pub fn new(api: Api, active_keys: u64) -> Self {
        Self {
            api,
            attempts: Counter::default(),
            active_keys,
        }
    }

    fn path(&self, key: &str) -> String {
        match self.api {
            Api::Policy => format!("sys/policies/acl/{key}"),
            Api::Kv2 => format!("kv2/data/{key}"),
        }
    }

    async fn read(&self, client: &Client, node: usize, key: &str) -> Option<Value> {
        let parse = |data: &Value| {
            let (version, text) = match self.api {
                Api::Policy => (&data["version"], &data["policy"]),
                Api::Kv2 => (&data["metadata"]["version"], &data["data"]["id"]),
            };
            let id = text
                .as_str()
                .map(|text| text.trim_matches(|c: char| !c.is_ascii_digit()));
            id.map(|id| format!("{version}:{id}")).into()
        };
        client
            .begin(node, "read", key)
            .read(Request::get(self.path(key)), parse)
            .await
    }

    async fn replace(&self, client: &Client, node: usize, key: &str, current: &Value) {
        let version = current
            .as_str()
            .and_then(|it| it.split(':').next()?.parse::<i64>().ok());
        let id = self.attempts.next().to_string();
        let body = match self.api {
            Api::Policy => json!({
                "policy": format!(r#"path "{id}" {{ capabilities = ["read"] }}"#),
                "cas": version.unwrap_or(-1),
                "cas_required": true,
            }),
            Api::Kv2 => json!({"data": {"id": id}, "options": {"cas": version.unwrap_or(0)}}),
        };
        let next = format!("{}:{id}", version.unwrap_or(0) + 1);
        let op = client.begin(node, "cas", key).with(json!([current, next]));
        op.write(Request::put(self.path(key), body)).await;
    }
}
