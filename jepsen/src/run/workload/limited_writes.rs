//! Races the writes of a token that may make only a few, or that loses its access meanwhile.
//!
//! Writes to a secrets engine are authorized on a view that nothing has confirmed yet. Each
//! one leaves its own trace, which the root token lists, so the checker sees what took effect
//! whatever the response was.

use async_trait::async_trait;
use fastrand::Rng;
use futures_util::future::join_all;
use jepsen::store::Outcome;
use serde_json::{Value, json};

use super::Client;
use super::episodes::{Episode, Progress};
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const STEPS: usize = 3;
const WRITES_PER_STEP: usize = 3;
const WRITES: usize = STEPS * WRITES_PER_STEP;
const ALL: &str = r#""create", "update", "delete""#;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Uses(u64),
    /// All writes go to one secret.
    CreateOnly,
    ReadOnly,
    Revoked,
    ParentRevoked,
    PolicyRewritten,
    PolicyDeleted,
}
use Access::*;

/// What a write does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Put,
    PutVersion,
    Delete,
}

pub struct Writer {
    key: String,
    access: Access,
    effect: Effect,
    token: String,
    withdrawal: Option<Request>,
}

#[async_trait]
impl Episode for Writer {
    type Setting = ();

    const SOLO_STEPS: usize = 10;

    async fn set_up(bed: &Testbed) -> anyhow::Result<()> {
        let mount = json!({"type": "kv", "options": {"version": "2"}});
        bed.provision(Request::put("sys/mounts/limited", mount))
            .await?;
        bed.provision(write_policy("writer", ALL)).await?;
        bed.provision(write_policy("creator", r#""create""#))
            .await?;
        bed.provision(write_policy("watcher", r#""read""#)).await
    }

    async fn begin((): &(), client: &mut Client, key: String) -> Option<Self> {
        let withdrawn = [Revoked, ParentRevoked, PolicyRewritten, PolicyDeleted];
        let access = match client.rng.usize(..10) {
            kind @ 0..4 => withdrawn[kind],
            4 => ReadOnly,
            5 | 6 => CreateOnly,
            _ => Uses(client.rng.u64(1..WRITES as u64)),
        };
        let effect = match client.rng.u8(..8) {
            0 if access != CreateOnly => Effect::Delete,
            ..4 => Effect::Put,
            _ => Effect::PutVersion,
        };
        for number in (0..WRITES).filter(|_| effect == Effect::Delete) {
            let request = Request::put(format!("kv/{key}/{number}"), json!({"value": 1}));
            client.prepare(&key, request).await?;
        }
        let (token, withdrawal) = grant(client, &key, access).await?;
        Some(Self {
            key,
            access,
            effect,
            token,
            withdrawal,
        })
    }

    async fn advance(&self, client: &mut Client, step: usize) -> Progress {
        let numbers = step * WRITES_PER_STEP..(step + 1) * WRITES_PER_STEP;
        let mut writes = Vec::from_iter(numbers.map(|number| (client.target(), number)));
        let client = &*client;
        let write = |(node, number)| self.write(client, node, number);
        // One write races the withdrawal, and the others follow its acknowledgement at once.
        if let Some(request) = self.withdrawal.clone().filter(|_| step == 1) {
            let withdrawal = client.begin(client.home, "withdraw", &self.key);
            tokio::join!(withdrawal.write(request), write(writes.remove(0)));
        }
        Progress::after(
            &join_all(writes.into_iter().map(write)).await,
            step + 1 == STEPS,
        )
    }

    async fn probe(&self, client: &Client, node: usize, _rng: Rng) {
        self.list(client, node).await;
    }

    async fn audit(&self, client: &Client) -> Option<()> {
        self.list(client, client.home).await
    }
}

/// Returns a token and the request that ends its access. Records how many writes it may make.
async fn grant(client: &Client, key: &str, access: Access) -> Option<(String, Option<Request>)> {
    let create = |body| Request::put("auth/token/create", body);
    let with_policy = |name: &str| create(json!({"policies": [name]}));
    let token_in = |body: Value| body["auth"]["client_token"].as_str().map(str::to_owned);
    let revoke = |token: &str| Request::put("auth/token/revoke", json!({"token": token}));
    let (request, limit, withdrawal) = match access {
        Uses(uses) => (
            create(json!({"policies": ["writer"], "num_uses": uses})),
            Some(uses),
            None,
        ),
        CreateOnly => (with_policy("creator"), Some(1), None),
        ReadOnly => (with_policy("watcher"), Some(0), None),
        Revoked => (with_policy("writer"), None, None),
        ParentRevoked => {
            let parent = token_in(client.prepare(key, with_policy("writer")).await?)?;
            (
                with_policy("writer").with_token(&parent),
                None,
                Some(revoke(&parent)),
            )
        }
        PolicyRewritten | PolicyDeleted => {
            client.prepare(key, write_policy(key, ALL)).await?;
            let withdrawal = match access {
                PolicyRewritten => write_policy(key, r#""read""#),
                _ => Request::delete(format!("sys/policies/acl/{key}")),
            };
            (with_policy(key), None, Some(withdrawal))
        }
    };
    let op = client.begin(client.home, "grant", key).with(limit);
    let token = token_in(op.write(request).await?.json())?;
    let withdrawal = withdrawal.or((access == Revoked).then(|| revoke(&token)));
    Some((token, withdrawal))
}

impl Writer {
    fn path(&self, route: &str, name: &str) -> String {
        match self.effect {
            Effect::PutVersion => format!("limited/{route}/{}/{name}", self.key),
            Effect::Put | Effect::Delete => format!("kv/{}/{name}", self.key),
        }
    }

    async fn write(&self, client: &Client, node: usize, number: usize) -> Outcome {
        let element = number.to_string();
        let path = self.path(
            "data",
            if self.access == CreateOnly {
                "only"
            } else {
                &element
            },
        );
        let request = match self.effect {
            Effect::Put => Request::put(path, json!({"value": element})),
            Effect::PutVersion => Request::put(path, json!({"data": {"value": element}})),
            Effect::Delete => Request::delete(path),
        };
        let mut op = client.begin_at(node, "add", &self.key).with(element);
        let reply = op.send(request.with_token(&self.token)).await;
        if reply.is_some_and(|reply| reply.status == 403) {
            op.deny();
            return Outcome::Fail;
        }
        op.outcome()
    }

    /// Records the writes that have taken effect.
    async fn list(&self, client: &Client, node: usize) -> Option<()> {
        let path = match self.access {
            CreateOnly => self.path("data", "only"),
            _ => self.path("metadata", "?list=true"),
        };
        let elements = |data: &Value| {
            let names = data["keys"].as_array().cloned().unwrap_or_default();
            if self.access == CreateOnly {
                let value = data.get("data").unwrap_or(data).get("value");
                value.cloned().into_iter().collect()
            } else if self.effect == Effect::Delete {
                let all = (0..WRITES).map(|number| json!(number.to_string()));
                all.filter(|name| !names.contains(name)).collect()
            } else {
                names.into()
            }
        };
        let op = client.begin_at(node, "list", &self.key);
        op.read(Request::get(path), elements).await.map(drop)
    }
}

fn write_policy(name: &str, capabilities: &str) -> Request {
    let policy = format!(
        r#"path "kv/limited-writes-*" {{ capabilities = [{capabilities}] }}
           path "limited/data/*" {{ capabilities = [{capabilities}] }}
           path "auth/token/create" {{ capabilities = ["update"] }}"#
    );
    Request::put(
        format!("sys/policies/acl/{name}"),
        json!({"policy": policy}),
    )
}
