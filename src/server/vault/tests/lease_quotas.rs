//! Lease-count quotas where the test must control storage. `test_lease_quotas.py` has the rest.

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::restores::saved;
use super::*;
use crate::membership::Label;
use crate::vault::tokens::quotas::EXCEEDED;
use crate::vault::tokens::{LEASES, NewToken};

const QUOTA: &str = "sys/quotas/lease-count/q";

async fn limit(node: &Node, max_leases: u64) {
    let body = Some(json!({"max_leases": max_leases}));
    node.call(Method::Update, QUOTA, body).await.unwrap();
}

async fn create(node: &Node) -> Result<Response, VaultError> {
    let body = Some(json!({"policies": ["default"], "ttl": "1h"}));
    Box::pin(node.call(Method::Update, "auth/token/create", body)).await
}

async fn is_full(node: &Node) -> bool {
    match create(node).await {
        Err(VaultError::TooMany(EXCEEDED)) => true,
        created => created.map(|_| false).unwrap(),
    }
}

async fn counter(node: &Node) -> Value {
    node.read(QUOTA).await.unwrap()["counter"].clone()
}

/// A node whose expiry task runs only when the test calls it.
async fn stepped(max_leases: u64) -> Node {
    let node = unsealed().await;
    node.vault.tasks.stop();
    limit(&node, max_leases).await;
    node.vault.tokens.end_what_is_due().await.unwrap();
    node
}

/// Stores entries as another server would have, and restores a snapshot of the result.
async fn restore_with(node: &Node, entries: &[(&str, Value)]) {
    let session = node.vault.storage.session().await.unwrap();
    let mut batch = session.batch();
    for (key, value) in entries {
        batch.put(key, value.to_string().as_bytes());
    }
    node.vault.storage.commit(batch).await.unwrap();
    let restore = (node.vault).snapshot_restore(Some(&node.root_token), saved(node).await, false);
    restore.await.unwrap();
}

#[tokio::test]
async fn uncommitted_tokens_count_even_across_a_new_scan() {
    let node = stepped(2).await;
    let held = node.backend.next_commit().await;
    let mut pending = Box::pin(join_all([create(&node), create(&node)]));
    for _ in 0..10 {
        assert!((&mut pending).now_or_never().is_none());
        tokio::task::yield_now().await;
    }
    node.vault.storage.announce(events::Event::SteppedDown);
    node.vault.tokens.end_what_is_due().await.unwrap();
    assert!(is_full(&node).await);
    drop(held);
    assert!(pending.await.iter().all(Result::is_ok));
    assert_eq!(counter(&node).await, 2);
}

#[tokio::test]
async fn token_of_unknown_outcome_counts_until_storage_shows_otherwise() {
    let node = stepped(2).await;
    *node.backend.next_commit().await = Some(outcome_unknown());
    create(&node).await.unwrap_err();
    // This request is cancelled before its commit.
    let held = node.backend.next_commit().await;
    tokio::task::yield_now().await;
    assert!(create(&node).now_or_never().is_none());
    drop(held);
    assert!(is_full(&node).await);
    node.vault.tokens.end_what_is_due().await.unwrap();
    assert_eq!(counter(&node).await, 1);
}

#[tokio::test]
async fn covered_request_waits_for_the_count_of_every_page_and_folder() {
    let node = stepped(1100).await;
    let session = node.vault.storage.session().await.unwrap();
    let (mut batch, now) = (session.batch(), SystemTime::now());
    for number in 0..1100 {
        let path = format!("auth/people/login/{}", number.max(560));
        let token = NewToken::by(&path, "", Vec::new(), Duration::from_secs(3600), now);
        token.put(&mut batch, "salt");
    }
    node.vault.storage.commit(batch).await.unwrap();
    node.vault.storage.announce(events::Event::SteppedDown);
    let mut refused = Box::pin(is_full(&node));
    tokio::task::yield_now().await;
    assert!((&mut refused).now_or_never().is_none());
    let root = node.call(Method::Update, "auth/token/create", Some(json!({})));
    root.await.unwrap();
    node.vault.tokens.end_what_is_due().await.unwrap();
    assert!(refused.await);
    assert_eq!(counter(&node).await, 1100);
}

#[tokio::test]
async fn quotas_and_leases_of_vault_enterprise_are_honoured() {
    let node = unsealed().await;
    let quota = |namespace, mount, role, max_leases| {
        json!({"id": "1", "type": "lease-count", "name": "q", "namespace_path": namespace,
            "mount_path": mount, "path_suffix": "", "role": role, "max_leases": max_leases})
    };
    let lease = |role| {
        json!({"auth": {"internal_data": {"role_name": role}}, "login_role": "",
            "expire_time": "2999-01-01T00:00:00Z"})
    };
    let keys = ["auth/approle/login/a", "auth/approle/login/b", "db/creds/c"];
    let keys = keys.map(|id| format!("{LEASES}{id}"));
    let entries = [
        (QUOTA, quota("root", "auth/approle/", "Web", 5)),
        ("sys/quotas/lease-count/default", quota("root", "", "", 2)),
        ("sys/quotas/lease-count/team", quota("team/", "", "", 1)),
        (&keys[0], lease("web")),
        (&keys[1], lease("other")),
        (&keys[2], json!({"secret": {}})),
    ];
    restore_with(&node, &entries).await;
    assert_eq!(counter(&node).await, 1);
    assert_eq!([is_full(&node).await, is_full(&node).await], [false, true]);
    let status = node.read("sys/storage/raft/restore/status").await.unwrap();
    assert_eq!(status["unsupported"], json!([]));
}

#[tokio::test]
async fn unreadable_quota_refuses_tokens_until_it_is_deleted() {
    let node = unsealed().await;
    for stored in [json!({"max_leases": "many"}), json!({"limit": 9})] {
        restore_with(&node, &[(QUOTA, stored)]).await;
        assert!(is_full(&node).await);
        let status = node.read("sys/storage/raft/restore/status").await.unwrap();
        assert_eq!(status["unsupported"][0]["name"], "q");
        node.call(Method::Delete, QUOTA, None).await.unwrap();
        assert!(!is_full(&node).await);
    }
}

#[tokio::test]
async fn quota_needs_level_3_on_every_member() {
    let node = super::raft::three().await;
    for (level, is_accepted) in [(2, false), (3, true)] {
        let label = Label {
            program: format!("0.2.0+level.{level}"),
            ..Label::default()
        };
        let labels = ["node2", "node3"].map(|name| (name.to_owned(), label.clone()));
        node.backend.set_labels(labels.into());
        let written = node.call(Method::Update, QUOTA, Some(json!({"max_leases": 1})));
        assert_eq!(written.await.is_ok(), is_accepted);
    }
}
