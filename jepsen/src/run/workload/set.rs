//! Adds unique secrets to folders and lists the folders.
//!
//! Nothing is overwritten, so every lost write and every applied refusal stays visible. Every
//! fourth element is a folder whose first key is a deleted one.

use async_trait::async_trait;
use serde_json::{Value, json};

use super::{Client, Counter, Workload};
use crate::run::request::Request;

/// Keeps each listing, and so the history, small.
const ELEMENTS_PER_FOLDER: u64 = 32;

#[derive(Default)]
pub struct Set {
    elements: Counter,
}

#[async_trait]
impl Workload for Set {
    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        if client.is_reader() {
            let folder = self.objects().saturating_sub(client.rng.u64(1..=2));
            list(client, client.home, &client.key(folder)).await;
            return Ok(());
        }
        let element = self.elements.next();
        let key = client.key(element / ELEMENTS_PER_FOLDER);
        let body = json!({"value": "x".repeat(client.bed.options.value_bytes)});
        let (path, is_folder) = (format!("kv/{key}/{element}"), element.is_multiple_of(4));
        let request = Request::put(
            [path.as_str(), if is_folder { "/b" } else { "" }].concat(),
            body,
        );
        let add = client
            .begin(client.home, "add", &key)
            .with(element.to_string());
        if add.write(request).await.is_some() && is_folder {
            // Whatever becomes of these requests, the folder must stay listed.
            let first = format!("{path}/a");
            for request in [
                Request::put(&first, json!({"value": ""})),
                Request::delete(&first),
            ] {
                let _ = client.bed.send(client.home, request).await;
            }
            let node = client.any_node();
            list(client, node, &key).await;
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        self.elements.last() / ELEMENTS_PER_FOLDER + 1
    }

    async fn final_read(&self, client: &Client, folder: u64) -> Option<()> {
        list(client, client.home, &client.key(folder)).await
    }
}

/// Records the names in the folder `key`.
pub(super) async fn list(client: &Client, node: usize, key: &str) -> Option<()> {
    let request = Request::get(format!("kv/{key}/?list=true"));
    let names = |data: &Value| {
        let names = data["keys"].as_array().into_iter().flatten();
        Value::from_iter(names.map(|it| it.as_str().map(|it| it.trim_end_matches('/'))))
    };
    client
        .begin(node, "list", key)
        .read(request, names)
        .await
        .map(drop)
}
