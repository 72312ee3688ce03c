//! The requests with which the development modes set up their own servers.

use std::time::Duration;

use anyhow::Context;
use hyper::Method;
use serde_json::{Value, json};

use super::Client;

const ATTEMPT_PAUSE: Duration = Duration::from_millis(100);

impl Client {
    /// A write that must succeed.
    pub async fn put(&self, path: &str, token: &str, body: &Value) -> anyhow::Result<Value> {
        let reply = self.with_token(token).call(Method::PUT, path, body).await;
        reply.with_context(|| format!("PUT {path}"))
    }

    /// Waits until a GET has an answer that `suits`.
    pub async fn await_that(
        &self,
        path: &str,
        token: &str,
        time_max: Duration,
        suits: impl Fn(u16, &Value) -> bool,
    ) -> anyhow::Result<()> {
        let client = self.with_token(token);
        let waiting = async {
            loop {
                let asked = client.exchange(Method::GET, path, &Value::Null).await;
                if matches!(asked, Ok(reply) if suits(reply.status.as_u16(), &reply.json)) {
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
                    self.endpoint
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
