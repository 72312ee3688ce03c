//! Revokes certificates beside reads of their revocation list.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use async_trait::async_trait;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{BACKOFF, Client, Workload};
use crate::run::recorder::lock;
use crate::run::request::Request;
use crate::run::testbed::Testbed;

/// A secrets engine that revokes a certificate by its `serial_number`.
#[async_trait]
pub trait Authority: Send + Sync + 'static {
    /// The name of the workload, of its mount and of the list's route.
    const NAME: &'static str;

    async fn mount(bed: &Testbed) -> anyhow::Result<()>;

    /// A request for a new certificate.
    fn certify() -> Request;

    /// The serial numbers in a revocation list, written as in the response to `certify`.
    fn listed(list: &[u8]) -> anyhow::Result<BTreeSet<String>>;
}

/// The history names a certificate by its position in `serials`.
pub struct Revocations<A> {
    serials: Mutex<Vec<String>>,
    authority: PhantomData<A>,
}

impl<A: Authority> Revocations<A> {
    pub fn shared() -> Arc<Self> {
        Arc::new(Self {
            serials: Mutex::default(),
            authority: PhantomData,
        })
    }

    /// The result is the certificates that the list lacks.
    async fn read(&self, client: &Client, node: usize) -> anyhow::Result<Option<()>> {
        let name = A::NAME;
        let mut op = client.begin(node, &format!("read-{name}"), name);
        let request = Request::get(format!("{name}/{name}"));
        let Some(reply) = op.send(request).await.filter(|it| it.is_success()) else {
            return Ok(None);
        };
        let (listed, serials) = (A::listed(&reply.body)?, lock(&self.serials));
        let absent = (0..serials.len()).filter(|&number| !listed.contains(&serials[number]));
        op.succeed(Value::from_iter(absent));
        Ok(Some(()))
    }
}

#[async_trait]
impl<A: Authority> Workload for Revocations<A> {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        A::mount(bed).await
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        // Each revocation makes the next read build the whole list.
        sleep(client.rng.u32(5..25) * BACKOFF).await;
        let (name, mut node) = (A::NAME, client.home);
        if !client.is_reader()
            && let Some(reply) = client
                .begin(node, "certify", name)
                .write(A::certify())
                .await
        {
            let serial = reply.json()["data"]["serial_number"].take();
            let number = {
                let mut serials = lock(&self.serials);
                serials.push(serial.as_str().context("no serial_number")?.to_owned());
                serials.len() - 1
            };
            let revoke = Request::put(format!("{name}/revoke"), json!({"serial_number": serial}));
            let op = client.begin(node, "revoke-certificate", name);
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
