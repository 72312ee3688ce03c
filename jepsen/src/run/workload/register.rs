//! Reads, writes and deletes of a few contended KV secrets.
//!
//! Every written value is unique, so a read identifies its write. The keys are replaced as
//! the run goes on, because checking one long history costs more than many short ones.

use async_trait::async_trait;
use serde_json::json;

use super::{Client, Counter, Workload};
use crate::run::request::Request;

const WRITES_PER_KEY: u64 = 100;
/// Deletes all look alike, which makes indeterminate ones expensive to check.
const WRITES_PER_DELETE: u64 = 50;

pub struct Register {
    writes: Counter,
    active_keys: u64,
}

impl Register {
    pub fn new(active_keys: u64) -> Self {
        Self {
            writes: Counter::default(),
            active_keys,
        }
    }
}

#[async_trait]
impl Workload for Register {
    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        let object = self.objects() - client.rng.u64(1..=self.active_keys);
        let key = client.key(object);
        if client.is_reader() {
            read(client, client.home, &key).await;
            return Ok(());
        }
        let value = Some(self.writes.next()).filter(|value| value % WRITES_PER_DELETE != 0);
        let request = match value {
            Some(value) => Request::put(format!("kv/{key}"), json!({"value": value})),
            None => Request::delete(format!("kv/{key}")),
        };
        let write = client.begin(client.home, "write", &key).with(value);
        if write.write(request).await.is_some() {
            // Another node is most likely to be stale right after the acknowledgement.
            let node = client.any_node();
            read(client, node, &key).await;
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        self.writes.last() / WRITES_PER_KEY + self.active_keys
    }

    async fn final_read(&self, client: &Client, object: u64) -> Option<()> {
        read(client, client.home, &client.key(object)).await
    }
}

async fn read(client: &Client, node: usize, key: &str) -> Option<()> {
    let (op, request) = (
        client.begin(node, "read", key),
        Request::get(format!("kv/{key}")),
    );
    op.read(request, |data| data["value"].clone())
        .await
        .map(drop)
}
