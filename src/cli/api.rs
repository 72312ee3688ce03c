//! A little client of a server's own API, plain HTTP, for development servers.

use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use hyper::{Method, Request};
use serde_json::{Value, json};

use crate::discovery::{JoinTarget, Origin, exchange};

const REPLY_BYTES_MAX: usize = 1 << 20;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(100);

/// One server.
pub(super) struct Api {
    target: JoinTarget,
}

impl Api {
    /// Of `http://host:port`.
    pub fn new(address: &str) -> anyhow::Result<Self> {
        let origin = Origin::parse(address).with_context(|| format!("invalid URL {address}"))?;
        Ok(Self {
            target: JoinTarget::of(origin),
        })
    }

    /// Status and JSON of one exchange; `Null` for an empty reply.
    pub async fn exchange(
        &self,
        method: Method,
        path: &str,
        token: &str,
        body: &Value,
    ) -> anyhow::Result<(u16, Value)> {
        let body = match body {
            Value::Null => Bytes::new(),
            body => Bytes::from(body.to_string()),
        };
        let mut request = Request::builder().method(method).uri(format!("/v1/{path}"));
        if !token.is_empty() {
            request = request.header("X-Vault-Token", token);
        }
        let reply = exchange(&self.target, request.body(body)?, REPLY_BYTES_MAX).await?;
        let (status, body) = (reply.status().as_u16(), reply.into_body());
        let value = if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&body)?
        };
        Ok((status, value))
    }

    /// A write that must succeed.
    pub async fn put(&self, path: &str, token: &str, body: &Value) -> anyhow::Result<Value> {
        let (status, reply) = self.exchange(Method::PUT, path, token, body).await?;
        if status >= 300 {
            let errors = &reply["errors"];
            bail!("PUT {}/v1/{path}: {status} {errors}", self.target.origin());
        }
        Ok(reply)
    }

    /// Waits until a GET has an answer that `suits`.
    pub async fn await_that(
        &self,
        path: &str,
        token: &str,
        time_max: Duration,
        suits: impl Fn(u16, &Value) -> bool,
    ) -> anyhow::Result<()> {
        let waiting = async {
            loop {
                let asked = self.exchange(Method::GET, path, token, &Value::Null).await;
                if matches!(asked, Ok((status, reply)) if suits(status, &reply)) {
                    return;
                }
                tokio::time::sleep(ATTEMPT_PAUSE).await;
            }
        };
        tokio::time::timeout(time_max, waiting)
            .await
            .with_context(|| {
                format!(
                    "{}/v1/{path}: timed out waiting for the server to become ready",
                    self.target.origin()
                )
            })
    }

    /// Mounts a secrets engine once the server is active.
    pub async fn mount(&self, path: &str, kind: &str, token: &str) -> anyhow::Result<()> {
        let time_max = Duration::from_secs(20);
        self.await_that("sys/health", "", time_max, |status, _| status == 200)
            .await?;
        self.put(&format!("sys/mounts/{path}"), token, &json!({"type": kind}))
            .await
            .map(drop)
    }
}
