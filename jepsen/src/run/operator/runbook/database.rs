//! The database engine: docs/secrets/database.md.

use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{CLIENT, Operator};
use crate::run::operator::model::{AUTOMATIC_ROLE, Id};
use crate::run::operator::moment;
use crate::run::operator::step::{Action, CLUSTERS};
use crate::run::operator::violation::{Invariant, Refused};
use crate::run::request::Request;

pub const CONNECTION: &str = "database/config/main";
/// The static role that rotates only on request.
pub const MANUAL_ROLE: &str = "database/static-roles/manual";

/// It has no `VALID UNTIL`, so only Holdfast ends the account.
const CREATION: &str = r#"CREATE ROLE "{{name}}" LOGIN PASSWORD '{{password}}'"#;
/// The comment tells the checks which password the account has.
const ROTATION: [&str; 2] = [
    r#"ALTER ROLE "{{name}}" PASSWORD '{{password}}'"#,
    r#"COMMENT ON ROLE "{{name}}" IS '{{password}}'"#,
];

/// A dynamic account.
#[derive(Clone)]
pub struct Lease {
    pub world: Id,
    pub id: String,
    pub username: String,
    pub password: String,
    /// The lease ends no earlier, and at most the duration of one request later.
    pub end: SystemTime,
}

impl Operator<'_> {
    /// Creates a new cluster's accounts, and returns the writes that set up its engine.
    pub(super) async fn prepare_database(&self) -> anyhow::Result<Vec<(String, Value)>> {
        let (Ok(database), root) = (self.machine.database(), self.site.table(self.model.now))
        else {
            return Ok(Vec::new());
        };
        let sql = format!(
            "CREATE ROLE {root} LOGIN SUPERUSER PASSWORD 'first'; \
             CREATE ROLE {root}_manual LOGIN; CREATE ROLE {root}_automatic LOGIN"
        );
        database.execute(&sql).await?;
        let connection = json!({
            "plugin_name": "postgresql-database-plugin", "allowed_roles": "*",
            "connection_url": database.url_for("{{username}}:{{password}}"),
            "username": root, "password": "first",
        });
        let dynamic =
            |ttl| json!({"db_name": "main", "default_ttl": ttl, "creation_statements": CREATION});
        let rotated = |name, period| {
            json!({
                "db_name": "main", "username": format!("{root}_{name}"),
                "rotation_period": period, "rotation_statements": ROTATION,
            })
        };
        let writes = [
            ("sys/mounts/database", json!({"type": "database"})),
            (CONNECTION, connection),
            ("database/roles/long", dynamic("1h")),
            ("database/roles/short", dynamic("8s")),
            (MANUAL_ROLE, rotated("manual", "24h")),
            (AUTOMATIC_ROLE, rotated("automatic", "5s")),
        ];
        Ok(writes.map(|(path, body)| (path.to_owned(), body)).into())
    }

    /// A cluster that must not act outside has to refuse each of these requests.
    pub(super) async fn use_database(&self, action: &Action) -> anyhow::Result<()> {
        let (at, cluster) = (action.cluster, self.cluster(action.cluster));
        match action.words[0] {
            "lease" => drop(self.take_lease(action).await?),
            "rotate-static" => self.remedy(at, MANUAL_ROLE).await?,
            "rotate-root" => drop(
                self.request(at, "database/rotate-root/main", json!({}))
                    .await?,
            ),
            _ => self.change_lease(action).await?,
        }
        let claim = match cluster.is_drill() {
            true => "a drill accepts a request for the database",
            false => "a superseded primary accepts a request for the database",
        };
        ensure!(
            !cluster.is_passive(),
            Invariant::Outside.broken(claim, CLUSTERS[at])
        );
        Ok(())
    }

    /// Gives the connection or a static role a password that the cluster knows.
    pub async fn remedy(&self, at: usize, name: &str) -> anyhow::Result<()> {
        if name != CONNECTION {
            let path = name.replace("static-roles", "rotate-role");
            return self.request(at, &path, json!({})).await.map(drop);
        }
        let root = self.site.table(self.cluster(at).stored.data.world);
        let password = format!("reset{}", self.model.now);
        let sql = format!("ALTER ROLE {root} PASSWORD '{password}'");
        self.note(format!("psql -c \"{sql}\""));
        self.machine.database()?.execute(&sql).await?;
        self.request(at, CONNECTION, json!({"password": password}))
            .await
            .map(drop)
    }

    /// When a cluster will end a lease; 1970 if it has no such lease.
    pub async fn lease_end(&self, at: usize, lease: &Lease) -> anyhow::Result<SystemTime> {
        let lookup = Request::put("sys/leases/lookup", json!({"lease_id": lease.id}));
        Ok(moment::parse(
            &self.ask(at, lookup).await?.json()["data"]["expire_time"],
        ))
    }

    async fn take_lease(&self, action: &Action) -> anyhow::Result<Lease> {
        let (host, start) = (self.active(action.cluster).await?, SystemTime::now());
        let path = format!("database/creds/{}", action.words[1]);
        self.note(format!("holdfast read -address=${} {path}", host.name));
        let reply = host.send(Request::get(path).with_token(CLIENT)).await?;
        ensure!(reply.is_success(), Refused(reply.to_string()));
        let issued = reply.json();
        let text = |it: &Value| it.as_str().map(str::to_owned).context("no credential");
        let lease = Lease {
            world: self.cluster(action.cluster).stored.data.world,
            id: text(&issued["lease_id"])?,
            username: text(&issued["data"]["username"])?,
            password: text(&issued["data"]["password"])?,
            end: start + duration(&issued),
        };
        self.leases.borrow_mut().push(lease.clone());
        Ok(lease)
    }

    /// Renews or revokes the cluster's latest lease, or a new one if it has none.
    async fn change_lease(&self, action: &Action) -> anyhow::Result<()> {
        let (at, cluster) = (action.cluster, self.cluster(action.cluster));
        let is_own = |it: &&Lease| it.world == cluster.stored.data.world;
        let latest = self.leases.borrow().iter().rfind(is_own).cloned();
        let mut lease = match latest {
            Some(lease) if moment::is_ahead(self.lease_end(at, &lease).await?, 2) => lease,
            _ => self.take_lease(action).await?,
        };
        // A request that fails in the database may still take effect later.
        (self.leases.borrow_mut()).retain(|it| it.id != lease.id || cluster.is_passive());
        let body = match action.has("renew") {
            true => json!({"lease_id": lease.id, "increment": "2h"}),
            false => json!({"lease_id": lease.id, "sync": true}),
        };
        let request = Request::put(format!("sys/leases/{}", action.words[0]), body);
        let (host, start) = (self.active(at).await?, SystemTime::now());
        lease.end = start + duration(&self.command(host, request.with_token(CLIENT)).await?);
        self.leases.borrow_mut().push(lease);
        Ok(())
    }
}

fn duration(response: &Value) -> Duration {
    Duration::from_secs(response["lease_duration"].as_u64().unwrap_or(0))
}
