//! Restoring this cluster's own archives.

use std::fs::File;

use super::peer_keyring::{leader, renewed};
use super::*;
use crate::vault::storage::Session;

pub(super) async fn saved(node: &Node) -> File {
    let token = Some(node.root_token.as_str());
    let source = node.vault.snapshot_save(token).await.unwrap();
    let mut archive = tempfile::tempfile().unwrap();
    source.prepare().unwrap().write_to(&mut archive).unwrap();
    archive
}

async fn examined(node: &Node, archive: &File) -> Map<String, Value> {
    let (token, archive) = (node.root_token.as_str(), archive.try_clone().unwrap());
    let told = node.vault.snapshot_examine(Some(token), archive, false);
    told.await.unwrap().data.unwrap()
}

// The present root key does not open such an archive: what leads from the key
// in force then to the archive's does. A given-up key of the peers may be a
// stolen one.
#[tokio::test]
async fn archive_from_before_a_rotation_brings_no_old_peer_key_back() {
    let node = leader(false).await;
    let archive = saved(&node).await;
    let rotate = node.call(Method::Update, "sys/rotate/root", None);
    rotate.await.unwrap();
    let key = renewed(&node).await;
    assert_eq!(examined(&node, &archive).await["seals"], false);

    let token = Some(node.root_token.as_str());
    let restored = node.vault.snapshot_restore(token, archive, false);
    restored.await.unwrap();
    assert!(!node.vault.seal_status().await.sealed);
    let keyring = node.read("sys/storage/raft/keyring").await.unwrap();
    assert_eq!(keyring["active_key_id"], key);
}

#[tokio::test]
async fn dry_run_tells_whose_archive_it_is() {
    let node = leader(false).await;
    let told = examined(&node, &saved(&node).await).await;
    let status = node.vault.seal_status().await;
    assert_eq!(told["cluster_name"], json!(status.cluster_name));
    assert_eq!(told["cluster_id"], json!(status.cluster_id));
    assert!(told["cluster_id"].is_string());
    assert_eq!(told["servers"], json!(["node1"]));
    assert_eq!(
        (&told["seal_type"], &told["secret_shares"]),
        (&json!("shamir"), &json!(1))
    );
}

#[tokio::test]
async fn one_restore_at_a_time_and_no_new_peer_key_beside_it() {
    let node = leader(false).await;
    let (archive, token) = (saved(&node).await, Some(node.root_token.as_str()));
    let archive = || archive.try_clone().unwrap();
    let accepted = node.vault.snapshot_accept(token, archive(), false);
    let accepted = accepted.await.unwrap();
    let second = node.vault.snapshot_restore(token, archive(), true).await;
    let rotate = "sys/storage/raft/keyring/rotate";
    let rotated = node.call(Method::Update, rotate, None).await.map(drop);
    for refused in [second, rotated] {
        assert!(matches!(&refused, Err(VaultError::BadRequest(_))));
        assert!(text(refused.unwrap_err()).starts_with("a restore is in progress"));
    }
    // The one that was refused has left no trace.
    let status = node.read("sys/storage/raft/restore/status").await.unwrap();
    assert_eq!(
        (&status["phase"], &status["force"]),
        (&json!("verifying"), &json!(false))
    );

    node.vault.snapshot_apply(accepted).await.unwrap();
    let status = node.read("sys/storage/raft/restore/status").await.unwrap();
    assert_eq!(status["phase"], "done");
    node.call(Method::Update, rotate, None).await.unwrap();
}

// A background task may hold the keys from before a restore, which has removed their newest term.
#[tokio::test]
async fn peer_keyring_is_not_stored_under_a_key_that_a_restore_removed() {
    let node = leader(false).await;
    let archive = saved(&node).await;
    node.call(Method::Update, "sys/rotate", None).await.unwrap();
    let storage = &node.vault.storage;
    let former_keys = storage.session().await.unwrap().unsealed;
    let token = Some(node.root_token.as_str());
    let restored = node.vault.snapshot_restore(token, archive, false);
    restored.await.unwrap();

    let stale = Session::new(storage.backend().local(), former_keys);
    let rotated = node.vault.members.rotate_keyring(&stale).await.unwrap();
    node.read("sys/storage/raft/keyring").await.unwrap();
    assert!(rotated.is_none());
}

// A later leader has no other record of the zone and feature level of a member that is down.
#[tokio::test]
async fn restore_keeps_the_members_labels() {
    let node = leader(false).await;
    node.vault.tasks.stop();
    let store_zone = async |zone: &str| {
        let label = crate::membership::Label {
            redundancy_zone: zone.to_owned(),
            ..Default::default()
        };
        // The first step applies what is stored.
        node.vault
            .members
            .follow_labels(&node.vault.storage.local_session().await.unwrap())
            .await;
        node.backend
            .set_labels([("node1".to_owned(), label)].into());
        node.vault
            .members
            .follow_labels(&node.vault.storage.local_session().await.unwrap())
            .await;
    };
    let without_labels = saved(&node).await;
    store_zone("former").await;
    let with_labels = saved(&node).await;
    node.call(Method::Update, "sys/rotate", None).await.unwrap();
    store_zone("present").await;
    for archive in [with_labels, without_labels] {
        let token = Some(node.root_token.as_str());
        let restored = node.vault.snapshot_restore(token, archive, false);
        restored.await.unwrap();
        let session = node.vault.storage.session().await.unwrap();
        let stored = session.value("core/raft/autopilot/members").await;
        let stored = String::from_utf8(stored.unwrap().unwrap().to_vec()).unwrap();
        assert!(stored.contains("present"), "{stored}");
    }
}

#[tokio::test]
async fn corrupt_labels_do_not_block_a_restore() {
    let node = leader(false).await;
    let (archive, key) = (saved(&node).await, "core/raft/autopilot/members");
    let session = node.vault.storage.session().await.unwrap();
    let mut batch = session.batch();
    batch.put_plain(key, b"corrupt".to_vec());
    node.vault.storage.commit(batch).await.unwrap();
    let token = Some(node.root_token.as_str());
    let restored = node.vault.snapshot_restore(token, archive, false);
    restored.await.unwrap();
    let session = node.vault.storage.session().await.unwrap();
    assert!(session.value(key).await.unwrap().is_none());
}
