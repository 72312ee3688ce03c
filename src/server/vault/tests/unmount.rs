//! Mounts that a former leader has left tainted.

use super::*;
use crate::vault::mounts::MountTable;

#[tokio::test]
async fn leader_completes_a_removal_but_spares_a_mount_that_vault_was_moving() {
    let node = unsealed().await;
    let storage = &node.vault.storage;
    for (path, is_removal) in [("a-moved/", false), ("disabled/", true)] {
        let (route, body) = (format!("sys/mounts/{path}"), json!({"type": "kv"}));
        node.call(Method::Update, &route, Some(body)).await.unwrap();
        let session = storage.session().await.unwrap();
        let table = MountTable::read(&session).await.unwrap();
        let (mount, mut batch) = (table.at(path).unwrap(), session.batch());
        let mut entry = mount.entry.clone().with("tainted", json!(true));
        if is_removal {
            entry = entry.with("holdfast_removal", json!(true));
        }
        table
            .fence(&session, &mut batch, &mount.storage_path)
            .unwrap();
        batch.put(&mount.storage_path, &entry.to_json());
        storage.commit(batch).await.unwrap();
    }
    let is_listed = async |path| node.read("sys/mounts").await.unwrap().contains_key(path);
    let removal = async {
        while is_listed("disabled/").await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let limit = Duration::from_secs(60);
    tokio::time::timeout(limit, removal).await.unwrap();
    assert!(is_listed("a-moved/").await);

    // An operator can still remove that one.
    node.call(Method::Delete, "sys/mounts/a-moved", None)
        .await
        .unwrap();
    assert!(!is_listed("a-moved/").await);
}
