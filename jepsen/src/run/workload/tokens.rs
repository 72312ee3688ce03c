//! Issues credentials, spends or revokes them, and keeps presenting them to every node.
//!
//! A credential waits in a queue before it is retired. Nodes thus have time to cache it,
//! and faults fall between its issue and its revocation.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{Client, Counter, Workload};
use crate::run::recorder::lock;
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const QUEUE_LENGTH: usize = 8;
/// Readers mostly present this many of the last retired credentials.
const RECENT: usize = 32;
const FINAL_READS_MAX: usize = 50;
const SECRET: &str = "kv/guarded";
const ROLE: &str = "auth/approle/role/once";

/// A means of access, by the way that it stops working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    OneUse,
    Wrapping,
    SecretId,
    Revoked,
    AccessorRevoked,
    ParentRevoked,
    PolicyRewritten,
    PolicyDeleted,
    MountDisabled,
}
use Kind::*;

pub const TOKENS: &[Kind] = &[
    OneUse,
    Wrapping,
    Revoked,
    AccessorRevoked,
    ParentRevoked,
    PolicyRewritten,
    PolicyDeleted,
    MountDisabled,
];
pub const SECRET_IDS: &[Kind] = &[SecretId];

pub struct Tokens {
    kinds: &'static [Kind],
    issued: Counter,
    live: Mutex<VecDeque<Arc<Credential>>>,
    retired: Mutex<Vec<Arc<Credential>>>,
}

struct Credential {
    key: String,
    /// Succeeds only while the credential is valid.
    usage: Request,
    /// `None` if the first use ends it.
    revocation: Option<Request>,
}

#[async_trait]
impl Workload for Tokens {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        bed.provision(Request::put(SECRET, json!({"value": 1})))
            .await?;
        bed.provision(write_policy("reader", "read")).await?;
        if self.kinds.contains(&SecretId) {
            bed.provision(Request::put("sys/auth/approle", json!({"type": "approle"})))
                .await?;
            // Presenting spent secret ids would lock the role out.
            let tuning = json!({"user_lockout_config": {"lockout_disable": true}});
            bed.provision(Request::put("sys/auth/approle/tune", tuning))
                .await?;
            let role = json!({"role_id": "once", "secret_id_num_uses": 1, "token_ttl": "10s"});
            bed.provision(Request::put(ROLE, role)).await?;
        }
        Ok(())
    }

    fn solo_steps(&self) -> usize {
        2 * self.kinds.len()
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        if client.is_reader() {
            match self.pick(&mut client.rng) {
                Some(credential) => _ = credential.present(client, client.home).await,
                None => tokio::time::sleep(super::BACKOFF).await,
            }
            return Ok(());
        }
        let kind = self.kinds[client.rng.usize(..self.kinds.len())];
        let key = format!("{kind:?}-{}", self.issued.next()).to_lowercase();
        let Some(credential) = Credential::issue(client, kind, key).await else {
            return Ok(());
        };
        if credential.revocation.is_some() {
            let node = client.any_node();
            credential.present(client, node).await;
        }
        if let Some(oldest) = self.enqueue(credential) {
            lock(&self.retired).push(Arc::clone(&oldest));
            oldest.retire(client).await;
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        lock(&self.retired).len().min(FINAL_READS_MAX) as u64
    }

    async fn final_read(&self, client: &Client, object: u64) -> Option<()> {
        let stride = (lock(&self.retired).len() / FINAL_READS_MAX).max(1);
        let credential = Arc::clone(&lock(&self.retired)[object as usize * stride]);
        credential.present(client, client.home).await
    }
}

impl Tokens {
    pub fn new(kinds: &'static [Kind]) -> Self {
        Self {
            kinds,
            issued: Counter::default(),
            live: Mutex::default(),
            retired: Mutex::default(),
        }
    }

    /// Returns the oldest credential once the queue is full.
    fn enqueue(&self, credential: Credential) -> Option<Arc<Credential>> {
        let mut live = lock(&self.live);
        live.push_back(Arc::new(credential));
        if QUEUE_LENGTH < live.len() {
            live.pop_front()
        } else {
            None
        }
    }

    fn pick(&self, rng: &mut fastrand::Rng) -> Option<Arc<Credential>> {
        let live = rng.choice(lock(&self.live).iter()).cloned();
        let retired = lock(&self.retired);
        match (rng.u8(..8), live) {
            (0..3, Some(live)) if live.revocation.is_some() => Some(live),
            (3, _) => rng.choice(retired.iter()).cloned(),
            _ => rng.choice(retired.iter().rev().take(RECENT)).cloned(),
        }
    }
}

impl Credential {
    async fn issue(client: &Client, kind: Kind, key: String) -> Option<Self> {
        let create = |body| Request::put("auth/token/create", body);
        let reader = || create(json!({"policies": ["reader"]}));
        let mut parent = Value::Null;
        let request = match kind {
            OneUse => create(json!({"policies": ["reader"], "num_uses": 1})),
            Wrapping => Request::put("sys/wrapping/wrap", json!({"key": key})).wrapped(),
            SecretId => Request::put(format!("{ROLE}/secret-id"), json!({})),
            Revoked | AccessorRevoked => reader(),
            MountDisabled => {
                let mount = Request::put(format!("sys/mounts/{key}"), json!({"type": "kv"}));
                issue(client, &key, mount).await?;
                Request::put(format!("{key}/secret"), json!({"value": 1}))
            }
            ParentRevoked => {
                parent = issue(client, &key, reader()).await?["auth"]["client_token"].take();
                reader().with_token(parent.as_str()?)
            }
            PolicyRewritten | PolicyDeleted => {
                issue(client, &key, write_policy(&key, "read")).await?;
                create(json!({"policies": [key]}))
            }
        };
        let issued = issue(client, &key, request).await?;
        let token = &issued["auth"]["client_token"];
        let usage = match kind {
            Wrapping => Request::put("sys/wrapping/unwrap", json!({}))
                .with_token(issued["wrap_info"]["token"].as_str()?),
            SecretId => {
                let login = json!({"role_id": "once", "secret_id": issued["data"]["secret_id"]});
                Request::put("auth/approle/login", login).with_token("")
            }
            MountDisabled => Request::get(format!("{key}/secret")),
            _ => Request::get(SECRET).with_token(token.as_str()?),
        };
        let revoke = |token| Request::put("auth/token/revoke", json!({"token": token}));
        let revocation = match kind {
            OneUse | Wrapping | SecretId => None,
            Revoked => Some(revoke(token)),
            ParentRevoked => Some(revoke(&parent)),
            AccessorRevoked => {
                let body = json!({"accessor": issued["auth"]["accessor"]});
                Some(Request::put("auth/token/revoke-accessor", body))
            }
            MountDisabled => Some(Request::delete(format!("sys/mounts/{key}"))),
            PolicyRewritten => Some(write_policy(&key, "list")),
            PolicyDeleted => Some(Request::delete(format!("sys/policies/acl/{key}"))),
        };
        Some(Self {
            key,
            usage,
            revocation,
        })
    }

    /// Presents the credential to several nodes at once. That is the race for a single
    /// use; otherwise it warms the caches that the revocation must invalidate.
    async fn retire(&self, client: &mut Client) {
        let nodes = [client.home, client.any_node(), client.any_node()];
        join_all(nodes.map(|node| self.present(client, node))).await;
        if let Some(revocation) = &self.revocation {
            client
                .begin(client.home, "revoke", &self.key)
                .write(revocation.clone())
                .await;
            join_all(nodes.map(|node| self.present(client, node))).await;
        }
    }

    /// Records whether a node accepts the credential; `None` if it does not say.
    async fn present(&self, client: &Client, node: usize) -> Option<()> {
        let f = if self.revocation.is_some() {
            "use"
        } else {
            "spend"
        };
        let mut op = client.begin(node, f, &self.key);
        match op.send(self.usage.clone()).await?.status {
            200 => op.succeed("accepted"),
            400 | 403 | 404 => op.succeed("denied"),
            _ => return None,
        }
        Some(())
    }
}

async fn issue(client: &Client, key: &str, request: Request) -> Option<Value> {
    Some(
        client
            .begin(client.home, "issue", key)
            .write(request)
            .await?
            .json(),
    )
}

fn write_policy(name: &str, capability: &str) -> Request {
    let policy = format!(
        r#"path "{SECRET}" {{ capabilities = ["{capability}"] }}
           path "auth/token/create" {{ capabilities = ["update"] }}"#
    );
    Request::put(
        format!("sys/policies/acl/{name}"),
        json!({"policy": policy}),
    )
}
