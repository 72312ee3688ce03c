//! Forwarding to a node that does not answer.

use std::time::Duration;

use tokio::sync::mpsc;

use super::fake::ask;
use super::tests::standby;

#[tokio::test]
async fn standby_waits_for_a_silent_node_until_that_is_deposed() {
    let (_, server, active) = standby(None).await;
    let (silent, _connections) = mpsc::unbounded_channel();
    *active.lock().unwrap() = Some(("node1".to_owned(), silent));
    let token = "X-Vault-Token: tok\r\n";
    let mut pending = Box::pin(ask(server.address, "PUT /v1/kv1/a", token, b"{}"));
    let waited = tokio::time::timeout(Duration::from_secs(6), &mut pending).await;
    assert!(waited.is_err());
    *active.lock().unwrap() = None;
    let answer = tokio::time::timeout(Duration::from_secs(10), pending).await;
    assert!(answer.unwrap().body.contains("outcome unknown"));
}
