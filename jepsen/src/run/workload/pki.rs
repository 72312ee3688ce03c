//! Two workloads on PKI mounts: revocations beside reads of the CRL, and leases under a quota.

use std::collections::BTreeSet;
use std::sync::Mutex;

use anyhow::Context as _;
use async_trait::async_trait;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{BACKOFF, Client, Workload};
use crate::run::checker::pki::LEASES_MAX;
use crate::run::recorder::lock;
use crate::run::request::Request;
use crate::run::testbed::Testbed;

/// Longer than any jump of the clock.
const TTL: &str = "8760h";

async fn mount(bed: &Testbed, path: &str, has_leases: bool) -> anyhow::Result<()> {
    let root = json!({"common_name": "Root", "key_type": "ec", "ttl": "87600h"});
    let role =
        json!({"allow_any_name": true, "key_type": "ec", "ttl": TTL, "generate_lease": has_leases});
    for (path, body) in [
        (
            format!("sys/mounts/{path}"),
            json!({"type": "pki", "config": {"max_lease_ttl": "87600h"}}),
        ),
        (format!("{path}/root/generate/internal"), root),
        (format!("{path}/roles/r"), role),
    ] {
        bed.provision(Request::put(path, body)).await?;
    }
    Ok(())
}

fn issue(path: &str) -> Request {
    Request::put(format!("{path}/issue/r"), json!({"common_name": "a"}))
}

/// The history names a certificate by its position in `serials`.
#[derive(Default)]
pub struct Crl {
    serials: Mutex<Vec<String>>,
}

impl Crl {
    /// The result is the certificates that the CRL does not list.
    async fn read(&self, client: &Client, node: usize) -> anyhow::Result<Option<()>> {
        let mut op = client.begin(node, "read-crl", "crl");
        let Some(reply) = op
            .send(Request::get("crl/crl"))
            .await
            .filter(|it| it.is_success())
        else {
            return Ok(None);
        };
        let (_, crl) = x509_parser::parse_x509_crl(&reply.body).context("parse the CRL")?;
        let listed = crl
            .iter_revoked_certificates()
            .map(|it| it.raw_serial_as_string());
        let (listed, serials) = (BTreeSet::from_iter(listed), lock(&self.serials));
        let absent = (0..serials.len()).filter(|&number| !listed.contains(&serials[number]));
        op.succeed(Value::from_iter(absent));
        Ok(Some(()))
    }
}

#[async_trait]
impl Workload for Crl {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        mount(bed, "crl", false).await
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        // Each revocation makes the next read build the whole CRL.
        sleep(client.rng.u32(5..25) * BACKOFF).await;
        let mut node = client.home;
        if !client.is_reader()
            && let Some(reply) = client
                .begin(node, "certify", "crl")
                .write(issue("crl"))
                .await
        {
            let serial = reply.json()["data"]["serial_number"].take();
            let number = {
                let mut serials = lock(&self.serials);
                serials.push(serial.as_str().context("no serial_number")?.to_owned());
                serials.len() - 1
            };
            let revoke = Request::put("crl/revoke", json!({"serial_number": serial}));
            let op = client.begin(node, "revoke-certificate", "crl");
            op.with(number).write(revoke).await;
            node = client.any_node();
        }
        self.read(client, node).await.map(drop)
    }

    fn objects(&self) -> u64 {
        1
    }

    async fn final_read(&self, client: &Client, _object: u64) -> Option<()> {
        self.read(client, client.home).await.ok()?
    }
}

/// Keeps the quota nearly full: clients take leases more often than they revoke one.
pub struct LeaseQuota;

const LEASES: &str = "leased/issue/r/";

async fn list_leases(client: &Client) -> Option<Value> {
    let request = Request::get(format!("sys/leases/lookup/{LEASES}?list=true"));
    let op = client.begin(client.home, "list-leases", "quota");
    op.read(request, |data| data["keys"].clone()).await
}

#[async_trait]
impl Workload for LeaseQuota {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        mount(bed, "leased", true).await?;
        let quota = json!({"path": "leased", "max_leases": LEASES_MAX});
        let request = Request::put("sys/quotas/lease-count/leased", quota);
        bed.provision(request).await.map(drop)
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        client.await_beat(5 * BACKOFF).await;
        if !client.is_reader() {
            let op = client.begin(client.home, "take-lease", "quota");
            op.write(issue("leased")).await;
        }
        let leases = list_leases(client).await.unwrap_or_default();
        let lease = client
            .rng
            .choice(leases.as_array().map_or(&[][..], Vec::as_slice));
        if let Some(id) = lease.and_then(Value::as_str)
            && !client.is_reader()
            && client.rng.u8(..3) == 0
        {
            let body = json!({"lease_id": format!("{LEASES}{id}")});
            let op = client.begin(client.home, "end-lease", "quota").with(id);
            op.write(Request::put("sys/leases/revoke", body)).await;
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        1
    }

    async fn final_read(&self, client: &Client, _object: u64) -> Option<()> {
        list_leases(client).await.map(drop)
    }
}
