//! One secret out of a snapshot, while the cluster goes on.

use std::fs::File;
use std::time::{Duration, Instant};

use super::openbao::{ARCHIVE, spooled};
use super::restores::saved;
use super::*;

const LOADED: &str = "sys/storage/raft/snapshot-load";

impl Node {
    /// Answers when it is verified.
    async fn load(&self, archive: File) -> Result<Map<String, Value>, VaultError> {
        let loaded = self.vault.snapshot_load(Some(&self.root_token), archive);
        Ok(loaded.await?.data.unwrap())
    }

    /// Its id, once it can be read.
    async fn loaded(&self, archive: File) -> String {
        let begun = self.load(archive).await.unwrap();
        let id = begun["snapshot_id"].as_str().unwrap().to_owned();
        let since = Instant::now();
        loop {
            let status = self.read(&format!("{LOADED}/{id}")).await.unwrap();
            if status["status"] == "ready" {
                assert_eq!(status["created_at"], begun["created_at"]);
                return id;
            }
            assert_eq!(status["status"], "loading", "{status:?}");
            assert!(since.elapsed() < Duration::from_secs(60));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn with_query(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<Map<String, Value>, VaultError> {
        let mut request = request(method, path, Some(&self.root_token), None);
        let query = query.iter();
        request.query = query
            .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
            .collect();
        let response = self.vault.handle(request).await?;
        Ok(response.data.unwrap_or_default())
    }

    async fn write(&self, path: &str, value: &str) {
        let written = self.call(Method::Update, path, Some(json!({"v": value})));
        written.await.unwrap();
    }

    async fn mount(&self, path: &str) {
        let path = format!("sys/mounts/{path}");
        let mounted = self.call(Method::Update, &path, Some(json!({"type": "kv"})));
        mounted.await.unwrap();
    }
}

async fn with_secrets() -> Node {
    let node = unsealed().await;
    node.mount("kv").await;
    node.mount("other").await;
    for path in ["kv/app/db", "kv/app/deleted", "kv/top", "other/x"] {
        node.write(path, "before").await;
    }
    node
}

fn refusal(outcome: Result<Map<String, Value>, VaultError>) -> String {
    match outcome {
        Err(VaultError::BadRequest(text)) => text,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn secrets_are_read_listed_and_recovered_while_all_others_stay() {
    let node = with_secrets().await;
    let archive = saved(&node).await;
    // The present keys lead to those of the archive.
    for path in ["sys/rotate", "sys/rotate/root"] {
        node.call(Method::Update, path, None).await.unwrap();
    }
    node.write("kv/app/db", "after").await;
    node.write("kv/top", "after").await;
    node.call(Method::Delete, "kv/app/deleted", None)
        .await
        .unwrap();

    let id = node.loaded(archive).await;
    let from = [("read_snapshot_id", id.as_str())];
    let read = node.with_query(Method::Read, "kv/app/db", &from).await;
    assert_eq!(read.unwrap()["v"], "before");
    let listed = node.with_query(Method::List, "kv/app/", &from).await;
    assert_eq!(listed.unwrap()["keys"], json!(["db", "deleted"]));
    let absent = node.with_query(Method::Read, "kv/app/never", &from).await;
    assert!(matches!(absent, Err(VaultError::NotFound)));
    assert_eq!(node.read("kv/app/db").await.unwrap()["v"], "after");

    let recover = [("recover_snapshot_id", id.as_str())];
    let recovered = node.with_query(Method::Recover, "kv/app/deleted", &recover);
    assert_eq!(recovered.await.unwrap(), Map::new());
    let from = [recover[0], ("recover_source_path", "kv/app/db")];
    let copied = node.with_query(Method::Recover, "kv/app/old-db", &from);
    copied.await.unwrap();
    for (path, value) in [
        ("kv/app/deleted", "before"),
        ("kv/app/old-db", "before"),
        ("kv/app/db", "after"),
        ("kv/top", "after"),
    ] {
        assert_eq!(node.read(path).await.unwrap()["v"], value, "{path}");
    }
}

#[tokio::test]
async fn what_cannot_be_recovered_is_refused_by_reason() {
    let node = with_secrets().await;
    let archive = saved(&node).await;
    node.call(Method::Delete, "sys/mounts/other", None)
        .await
        .unwrap();
    node.mount("other").await;
    let id = node.loaded(archive).await;
    let recover = [("recover_snapshot_id", id.as_str())];
    for (path, source, text) in [
        ("other/x", "", "a mount created after the snapshot"),
        ("kv/never", "", "the snapshot holds no such secret"),
        ("kv/app/", "", "not a folder"),
        ("kv/new", "other/x", "only be recovered within its mount"),
        ("kv/new", "nowhere/x", "only be recovered within its mount"),
        ("sys/mounts/kv", "", "only KV secrets"),
        ("cubbyhole/x", "", "only KV secrets"),
    ] {
        let query = [recover[0], ("recover_source_path", source)];
        let refused = refusal(node.with_query(Method::Recover, path, &query).await);
        assert!(refused.contains(text), "{path}: {refused}");
    }
    let unnamed = node.with_query(Method::Recover, "kv/top", &[]).await;
    assert!(refusal(unnamed).contains("must name a loaded snapshot"));
    let unknown = [("read_snapshot_id", "another")];
    let unknown = node.with_query(Method::Read, "kv/top", &unknown).await;
    assert!(refusal(unknown).starts_with("no snapshot with this id is loaded"));
    // What would change the state if the snapshot was overlooked.
    for method in [Method::Update, Method::Delete] {
        let query = [("read_snapshot_id", id.as_str())];
        let refused = node.with_query(method, "kv/top", &query).await;
        assert_eq!(refusal(refused), "a loaded snapshot is read only");
    }
    assert_eq!(node.read("kv/top").await.unwrap()["v"], "before");
}

#[tokio::test]
async fn one_is_loaded_at_a_time_until_it_is_unloaded() {
    let node = with_secrets().await;
    let nothing = node.call(Method::List, &format!("{LOADED}/"), None).await;
    assert!(matches!(nothing, Err(VaultError::NotFound)));
    let archive = saved(&node).await;
    let again = archive.try_clone().unwrap();
    let id = node.loaded(archive).await;
    assert_eq!(node.read(LOADED).await.unwrap()["keys"], json!([id]));
    assert!(node.vault.may_load_snapshot().is_err());
    let second = node.load(again.try_clone().unwrap()).await;
    assert_eq!(
        refusal(second),
        "a snapshot is already loaded: unload it first"
    );

    let path = format!("{LOADED}/{id}");
    node.call(Method::Delete, &path, None).await.unwrap();
    node.call(Method::Delete, &path, None).await.unwrap();
    assert!(matches!(node.read(&path).await, Err(VaultError::NotFound)));
    assert_ne!(node.loaded(again).await, id);
}

#[tokio::test]
async fn archive_of_others_is_refused_and_leaves_room_for_the_next() {
    let node = with_secrets().await;
    let foreign = node.load(spooled(ARCHIVE)).await;
    let text = "the snapshot is not from this cluster: this cluster's keys cannot decrypt it. If it is from the other cluster of a DR pair, or newer than this cluster's volume images, give its key shares with -unseal-key-file";
    assert_eq!(refusal(foreign), text);
    let garbage = node.load(spooled(b"garbage")).await;
    assert!(matches!(garbage, Err(VaultError::Internal(_))));
    for token in [None, Some("s.bogus")] {
        let stranger = node.vault.snapshot_load(token, saved(&node).await).await;
        assert!(matches!(stranger, Err(VaultError::PermissionDenied)));
    }
    node.loaded(saved(&node).await).await;
}

#[tokio::test]
async fn sealing_drops_it() {
    let node = with_secrets().await;
    let id = node.loaded(saved(&node).await).await;
    node.vault.seal(Some(&node.root_token)).await.unwrap();
    assert!(node.vault.backups.loaded(&id).is_err());
    node.unseal(&node.shares[..2]).await;
    let query = [("read_snapshot_id", id.as_str())];
    refusal(node.with_query(Method::Read, "kv/top", &query).await);
}
