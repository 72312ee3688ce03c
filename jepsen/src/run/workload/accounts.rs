//! Creates and revokes PostgreSQL accounts through the database engine, and rotates a password.
//!
//! After healing it compares the database with the leases, revokes them all, and compares again.

use std::sync::{Mutex, OnceLock};

use anyhow::Context;
use async_trait::async_trait;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{BACKOFF, Client, Workload};
use crate::run::recorder::lock;
use crate::run::request::Request;
use crate::run::testbed::{Database, Testbed};

const KEY: &str = "accounts";
const LEASES: &str = "sys/leases/lookup/db/creds/long/?list=true";
const ACCOUNTS: &str = "SELECT rolname FROM pg_roles WHERE rolname LIKE 'v-%'";
/// The database trusts every client, so the rotation sets a comment, which can be read back.
const PASSWORD: &str = "SELECT shobj_description('app'::regrole, 'pg_authid')";

#[derive(Default)]
pub struct Accounts {
    database: OnceLock<Database>,
    /// The leases that no client has tried to revoke.
    held: Mutex<Vec<String>>,
    /// Whether the comparison with the live leases is done.
    is_compared: tokio::sync::Mutex<bool>,
}

#[async_trait]
impl Workload for Accounts {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        let database = Database::unproxied()?;
        database.start().await?;
        database.execute("CREATE ROLE app").await?;
        let connection = json!({
            "plugin_name": "postgresql-database-plugin", "connection_url": database.url(),
            "allowed_roles": "*", "max_open_connections": 16,
        });
        // The pause leaves time for a fault between the lease's commit and the account's.
        let creation = r#"SELECT pg_sleep(0.05); CREATE ROLE "{{name}}""#;
        let role =
            |ttl| json!({"db_name": "main", "creation_statements": creation, "default_ttl": ttl});
        let rotated = json!({
            "db_name": "main", "username": "app", "rotation_period": "24h",
            "rotation_statements": r#"SELECT pg_sleep(0.05); COMMENT ON ROLE "{{name}}" IS '{{password}}'"#,
        });
        for (path, body) in [
            ("sys/mounts/db", json!({"type": "database"})),
            ("db/config/main", connection),
            ("db/roles/long", role("24h")),
            ("db/roles/short", role("2s")),
            ("db/static-roles/app", rotated),
        ] {
            bed.provision(Request::put(path, body)).await?;
        }
        self.database.set(database).ok().context("set up twice")
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        sleep(client.rng.u32(1..8) * BACKOFF).await;
        match client.rng.u8(..8) {
            0 => {
                let rotate = client.begin(client.home, "rotate", KEY);
                rotate
                    .write(Request::put("db/rotate-role/app", json!({})))
                    .await;
            }
            1 | 2 => {
                let Some(lease) = lock(&self.held).pop() else {
                    return Ok(());
                };
                let request = Request::put(
                    "sys/leases/revoke",
                    json!({"lease_id": lease, "sync": true}),
                );
                client
                    .begin(client.home, "revoke", KEY)
                    .with(lease)
                    .write(request)
                    .await;
            }
            choice => {
                let role = if choice < 5 { "short" } else { "long" };
                let mut op = client.begin(client.home, "create", KEY);
                let reply = op.send(Request::get(format!("db/creds/{role}"))).await;
                if let Some(reply) = reply.filter(|it| it.is_success()) {
                    let body: Value = serde_json::from_slice(&reply.body)?;
                    let lease = body["lease_id"].as_str().context("no lease_id")?;
                    op.succeed(json!({"lease": lease, "account": body["data"]["username"], "is_long": role == "long"}));
                    lock(&self.held).extend((role == "long").then(|| lease.to_owned()));
                }
            }
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        1
    }

    async fn final_read(&self, client: &Client, _object: u64) -> Option<()> {
        let (database, mut is_compared) = (self.database.get()?, self.is_compared.lock().await);
        let call = async |request| client.bed.call(client.home, request).await.ok();
        let has_leases = async |role: &str| {
            let reply = client
                .bed
                .send(client.home, Request::get(LEASES.replace("long", role)))
                .await;
            !reply.is_ok_and(|reply| reply.status == 404)
        };
        if !*is_compared {
            // The short leases must end by themselves.
            (!has_leases("short").await).then_some(())?;
            let accounts = database.query(ACCOUNTS).await.ok()?;
            let both = |data: &Value| json!({"leases": data["keys"], "accounts": accounts});
            client
                .begin(client.home, "compare", KEY)
                .read(Request::get(LEASES), both)
                .await?;
            *is_compared = true;
        }
        call(Request::put(
            "sys/leases/revoke-prefix/db",
            json!({"sync": true}),
        ))
        .await?;
        (!has_leases("long").await).then_some(())?;
        // An interrupted rotation finishes in the background; if it never does, the run is stuck.
        let served = call(Request::get("db/static-creds/app")).await?;
        (served["data"]["password"] == *database.query(PASSWORD).await.ok()?.first()?)
            .then_some(())?;
        let accounts = database.query(ACCOUNTS).await.ok()?;
        let left = |_: &Value| json!(accounts);
        let op = client.begin(client.home, "leftovers", KEY);
        op.read(Request::get(LEASES), left).await.map(drop)
    }
}
