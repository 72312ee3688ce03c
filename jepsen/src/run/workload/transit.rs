//! Rotates transit keys while clients encrypt with them, and decrypts through every node.

use std::sync::Mutex;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{BACKOFF, Client, Counter, Workload};
use crate::run::checker::REFUSED;
use crate::run::recorder::lock;
use crate::run::request::Request;
use crate::run::testbed::Testbed;

/// Each version enlarges the key's entry, so the clients move on to a new key.
const STEPS_PER_KEY: u64 = 200;

#[derive(Default)]
pub struct Transit {
    steps: Counter,
    /// By key, the items for `decrypt`. Each has its plaintext as the reference.
    sealed: Mutex<Vec<Vec<Value>>>,
}

impl Transit {
    /// Decrypts the last `count` ciphertexts of a key in one batch.
    async fn decrypt(&self, client: &Client, node: usize, key: u64, count: usize) -> Option<()> {
        let all = lock(&self.sealed)
            .get(key as usize)
            .cloned()
            .unwrap_or_default();
        let items = &all[all.len().saturating_sub(count)..];
        if items.is_empty() {
            return Some(());
        }
        let name = client.key(key);
        let mut op = client.begin(node, "decrypt", &name);
        let request = Request::put(
            format!("transit/decrypt/{name}"),
            json!({"batch_input": items}),
        );
        let reply = op
            .send(request)
            .await
            .filter(|it| [200, 400].contains(&it.status))?;
        let body = reply.json();
        op.succeed(match body["data"]["batch_results"].as_array() {
            Some(results) => {
                let lost = results
                    .iter()
                    .filter(|it| it["plaintext"] != it["reference"]);
                lost.cloned().collect()
            }
            None => json!([REFUSED]),
        });
        Some(())
    }
}

#[async_trait]
impl Workload for Transit {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        let mount = Request::put("sys/mounts/transit", json!({"type": "transit"}));
        bed.provision(mount).await.map(drop)
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        client.await_beat(5 * BACKOFF).await;
        let step = self.steps.next();
        let (key, node) = (step / STEPS_PER_KEY, client.any_node());
        if client.is_reader() {
            self.decrypt(client, client.home, key, 8).await;
            return Ok(());
        }
        let (name, plaintext) = (client.key(key), STANDARD.encode(step.to_string()));
        let exists = lock(&self.sealed)
            .get(key as usize)
            .is_some_and(|it| !it.is_empty());
        if exists && client.rng.bool() {
            let rotate = Request::put(format!("transit/keys/{name}/rotate"), json!({}));
            let mut op = client.begin(client.home, "rotate", &name);
            if let Some(reply) = op.send(rotate).await.filter(|it| it.is_success()) {
                op.succeed(reply.json()["data"]["latest_version"].take());
            }
        }
        // The first encryptions race to create the key.
        let encrypt = Request::put(
            format!("transit/encrypt/{name}"),
            json!({"plaintext": plaintext}),
        );
        if let Some(reply) = client.begin(node, "encrypt", &name).write(encrypt).await {
            let item =
                json!({"ciphertext": reply.json()["data"]["ciphertext"], "reference": plaintext});
            let mut sealed = lock(&self.sealed);
            let length = sealed.len().max(key as usize + 1);
            sealed.resize(length, Vec::new());
            sealed[key as usize].push(item);
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        lock(&self.sealed).len() as u64
    }

    async fn final_read(&self, client: &Client, object: u64) -> Option<()> {
        self.decrypt(client, client.home, object, usize::MAX).await
    }
}
