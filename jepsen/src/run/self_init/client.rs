//! What a client sees of nodes that initialize themselves.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use http::Method;
use serde_json::{Value, json};

use crate::client::{Client, Reply};

/// The last request stores a random value, which identifies the attempt.
pub const STANZAS: &str = include_str!("stanzas.hcl");
const TIMEOUT: Duration = Duration::from_secs(2);

/// A fault of the servers, not of the harness.
#[derive(Debug)]
pub struct Violation(pub String);

impl std::fmt::Display for Violation {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// The first node that showed each value. There must never be two of a kind.
#[derive(Default)]
pub struct Sightings {
    pub clusters: BTreeMap<String, String>,
    secrets: BTreeMap<String, String>,
}

/// The cluster's name, and the last response of a login and a read.
pub type Probe = (Value, Option<Reply>);

pub async fn probe(address: SocketAddr) -> Probe {
    let send = async |method, path, token: Option<&str>, body: Option<Value>| {
        let (mut client, body) = (
            Client::new(address, token, TIMEOUT),
            body.map(|it| it.to_string().into()),
        );
        client.send(method, path, body).await.ok()
    };
    let status = send(Method::GET, "/v1/sys/seal-status", None, None).await;
    let cluster = status.map(|it| it.json()["cluster_name"].take());
    let credentials = json!({"role_id": "app", "secret_id": "open-sesame"});
    let mut reply = send(
        Method::PUT,
        "/v1/auth/approle/login",
        None,
        Some(credentials),
    )
    .await;
    let login = reply.as_ref().map(Reply::json).unwrap_or_default();
    if let Some(token) = login["auth"]["client_token"].as_str() {
        reply = send(Method::GET, "/v1/kv/attempt", Some(token), None).await;
    }
    (cluster.unwrap_or_default(), reply)
}

impl Sightings {
    /// Returns whether the node served the secret.
    pub fn check(&mut self, node: &str, (cluster, reply): Probe) -> anyhow::Result<bool> {
        let record = |seen: &mut BTreeMap<String, String>, value: &str, what| {
            seen.entry(value.to_owned()).or_insert(node.to_owned());
            ensure!(seen.len() == 1, Violation(format!("{what}: {seen:?}")));
            Ok(())
        };
        if let Some(name) = cluster.as_str() {
            record(&mut self.clusters, name, "two clusters exist")?;
        }
        let Some(reply) = reply.filter(|it| it.status < 500) else {
            return Ok(false);
        };
        let (body, half) = (reply.json(), format!("{node} is half configured: {reply}"));
        let secret = body["data"]["id"].as_str().ok_or(Violation(half))?;
        record(&mut self.secrets, secret, "clients used two clusters").map(|()| true)
    }
}
