//! Two workloads on PKI mounts: revocations beside reads of the CRL, and leases under a quota.

use std::collections::BTreeSet;

use anyhow::Context as _;
use async_trait::async_trait;
use serde_json::{Value, json};

use super::revocations::Authority;
use super::{BACKOFF, Client, Workload};
use crate::run::checker::pki::LEASES_MAX;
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

pub struct Crl;

#[async_trait]
impl Authority for Crl {
    const NAME: &'static str = "crl";

    async fn mount(bed: &Testbed) -> anyhow::Result<()> {
        mount(bed, Self::NAME, false).await
    }

    fn certify() -> Request {
        issue(Self::NAME)
    }

    fn listed(list: &[u8]) -> anyhow::Result<BTreeSet<String>> {
        let (_, crl) = x509_parser::parse_x509_crl(list).context("parse the CRL")?;
        let revoked = crl.iter_revoked_certificates();
        Ok(revoked.map(|it| it.raw_serial_as_string()).collect())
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
