//! Automated snapshots into folders, as an operator sees them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::*;
use crate::physical::Physical;

const CONFIG: &str = "sys/storage/raft/snapshot-auto/config/nightly";
const STATUS: &str = "sys/storage/raft/snapshot-auto/status/nightly";
const LOAD: &str = "sys/storage/raft/snapshot-auto/snapshot-load/nightly";

fn local(folder: &Path) -> Value {
    json!({
        "interval": "1s", "retain": 2, "storage_type": "local",
        "path_prefix": folder.to_str(), "local_max_space": 100_000_000,
    })
}

fn s3() -> Value {
    json!({
        "interval": 3600, "storage_type": "aws-s3", "path_prefix": "backups",
        "aws_s3_bucket": "b", "aws_s3_region": "eu-west-1",
        "aws_s3_endpoint": "http://127.0.0.1:1",
        "aws_access_key_id": "AKIDEXAMPLE", "aws_secret_access_key": "hush",
    })
}

impl Node {
    async fn configure(&self, body: Value) -> Result<Response, VaultError> {
        self.call(Method::Update, CONFIG, Some(body)).await
    }

    /// The status, once it suits.
    async fn status_that(&self, suits: impl Fn(&Map<String, Value>) -> bool) -> Map<String, Value> {
        let begun = Instant::now();
        loop {
            let status = self.read(STATUS).await.unwrap();
            if suits(&status) {
                return status;
            }
            assert!(begun.elapsed() < Duration::from_secs(60), "{status:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[tokio::test]
async fn schedule_takes_verified_snapshots_and_removes_only_its_own() {
    let node = unsealed().await;
    let folder = TempDir::new().unwrap();
    let target = folder.path().join("new");
    fs::create_dir(&target).unwrap();
    let foreign = "vault-snapshot-1000000000000000000.snap";
    fs::write(target.join(foreign), "of another cluster").unwrap();
    node.configure(local(&target)).await.unwrap();
    let first = node
        .status_that(|status| status["snapshot_url"] != "")
        .await;
    let first = first["snapshot_url"].as_str().unwrap().to_owned();
    let path = first.strip_prefix("file://").unwrap();
    let is_private = fs::metadata(path).unwrap().permissions().mode() & 0o777 == 0o600;
    assert!(is_private, "{first}");
    let status = node
        .status_that(|status| {
            let kept = status["snapshots"].as_array().unwrap();
            kept.len() == 2 && kept.iter().all(|kept| kept["url"] != first.as_str())
        })
        .await;
    assert_eq!(status["consecutive_errors"], 0);
    assert_eq!(status["last_snapshot_error"], "");
    assert_eq!(status["snapshots"][0]["node_id"], "node1");
    let names = names_in(&target);
    assert!(names.contains(&foreign.to_owned()), "{names:?}");
    assert!(!Path::new(path).exists());
    node.call(Method::Delete, CONFIG, None).await.unwrap();
    assert!(matches!(node.read(STATUS).await, Err(VaultError::NotFound)));
}

#[tokio::test]
async fn snapshot_that_the_schedule_took_can_be_restored() {
    let node = unsealed().await;
    let folder = TempDir::new().unwrap();
    node.configure(local(folder.path())).await.unwrap();
    let status = node
        .status_that(|status| status["snapshot_url"] != "")
        .await;
    let path = status["snapshot_url"]
        .as_str()
        .unwrap()
        .strip_prefix("file://")
        .unwrap();
    let file = fs::File::open(path).unwrap();
    let token = Some(node.root_token.as_str());
    node.vault
        .snapshot_restore(token, file, false)
        .await
        .unwrap();
    assert_eq!(node.read(CONFIG).await.unwrap()["retain"], 2);
}

#[tokio::test]
async fn allowance_that_is_used_up_is_told_and_nothing_is_written() {
    let node = unsealed().await;
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("vault-snapshot-old"), [0; 5000]).unwrap();
    let mut config = local(folder.path());
    config["local_max_space"] = json!(5001);
    node.configure(config).await.unwrap();
    let status = node
        .status_that(|status| status["consecutive_errors"] == 1)
        .await;
    let error = status["last_snapshot_error"].as_str().unwrap();
    assert!(error.starts_with("not enough space"), "{error}");
    assert!(
        error.ends_with("5000 of local_max_space=5001 are in use"),
        "{error}"
    );
    assert_eq!(names_in(folder.path()), ["vault-snapshot-old"]);
}

#[tokio::test]
async fn credentials_are_kept_and_never_shown() {
    let node = unsealed().await;
    node.configure(s3()).await.unwrap();
    let shown = node.read(CONFIG).await.unwrap();
    assert_eq!(
        Value::Object(shown),
        json!({
            "autoload_enabled": false, "aws_s3_bucket": "b", "aws_s3_disable_tls": false,
            "aws_s3_enable_kms": false, "aws_s3_endpoint": "http://127.0.0.1:1",
            "aws_s3_force_path_style": false, "aws_s3_region": "eu-west-1",
            "aws_s3_server_side_encryption": false, "file_prefix": "vault-snapshot",
            "interval": 3600, "path_prefix": "backups", "retain": 1, "storage_type": "aws-s3",
        })
    );
    let status = node
        .status_that(|status| status["consecutive_errors"] != 0)
        .await;
    let error = status["last_snapshot_error"].as_str().unwrap();
    assert!(error.contains("connect to http://127.0.0.1:1"), "{error}");
    let path = "core/raft/snapshot-auto/config/nightly";
    let stored = node.backend.local().value(path).await.unwrap().unwrap();
    assert!(!stored.windows(4).any(|bytes| bytes == b"hush"));
}

#[tokio::test]
async fn what_makes_no_sense_is_refused_by_field() {
    let node = unsealed().await;
    let folder = Path::new("/tmp/x");
    for (field, value, text) in [
        ("interval", json!(0), "interval is required"),
        ("storage_type", json!("ftp"), "storage_type must be"),
        ("storage_type", json!(""), "storage_type is required"),
        (
            "path_prefix",
            json!("/tmp/../etc"),
            "path_prefix must be a path",
        ),
        (
            "path_prefix",
            json!("tmp"),
            "path_prefix must be an absolute path",
        ),
        ("path_prefix", json!(""), "path_prefix is required"),
        ("file_prefix", json!("a/b"), "file_prefix must be"),
        ("file_prefix", json!(".."), "file_prefix must be"),
        ("local_max_space", json!(0), "local_max_space is required"),
        ("retain", json!(5000), "retain must be at most"),
        (
            "autoload_enabled",
            json!(true),
            "autoload_enabled cannot be used with storage_type=local",
        ),
    ] {
        let mut config = local(folder);
        config[field] = value;
        let refusal = node.configure(config).await.unwrap_err();
        assert!(matches!(refusal, VaultError::BadRequest(_)), "{refusal}");
        assert!(text_starts(&refusal, text), "{field}: {refusal}");
    }
    for (field, value, text) in [
        ("aws_s3_bucket", json!("a/b"), "aws_s3_bucket is not a name"),
        ("aws_s3_region", json!(""), "aws_s3_region is required"),
        (
            "aws_s3_endpoint",
            json!("ftp://u:hush@x"),
            "aws_s3_endpoint is neither",
        ),
        ("aws_secret_access_key", json!(""), "aws_access_key_id and"),
        ("aws_s3_kms_key", json!("k"), "aws_s3_kms_key needs"),
        ("path_prefix", json!("a//b"), "path_prefix must be a path"),
    ] {
        let mut config = s3();
        config[field] = value;
        let refusal = node.configure(config).await.unwrap_err();
        assert!(text_starts(&refusal, text), "{field}: {refusal}");
        assert!(!refusal.to_string().contains("hush"));
    }
    let listed = node
        .call(Method::List, "sys/storage/raft/snapshot-auto/config/", None)
        .await;
    assert!(
        matches!(listed, Err(VaultError::NotFound)),
        "nothing was stored"
    );
    for path in ["config/a/b", "config/..", "config/-a", "status", "other/x"] {
        let path = format!("sys/storage/raft/snapshot-auto/{path}");
        assert!(
            matches!(node.read(&path).await, Err(VaultError::UnsupportedPath)),
            "{path}"
        );
    }
}

fn text_starts(error: &VaultError, text: &str) -> bool {
    error.to_string().starts_with(text)
}

#[tokio::test]
async fn snapshots_are_loaded_only_from_where_their_schedule_stores_them() {
    let node = unsealed().await;
    let folder = TempDir::new().unwrap();
    let load = async |url: &str| {
        let loaded = node.call(Method::Update, LOAD, Some(json!({"url": url})));
        loaded.await.map(|response| response.data.unwrap())
    };
    assert!(matches!(load("x").await, Err(VaultError::NotFound)));
    node.configure(local(folder.path())).await.unwrap();
    let refused = load("file:///x").await.unwrap_err();
    assert!(text_starts(
        &refused,
        "snapshots of storage_type=local are not loaded"
    ));
    node.configure(s3()).await.unwrap();
    for url in ["", "https://elsewhere/b/backups/x.snap"] {
        let refused = load(url).await.unwrap_err();
        assert!(
            text_starts(&refused, "url must point to a snapshot in "),
            "{refused}"
        );
    }

    let place = load("").await.unwrap_err().to_string();
    let place = place.rsplit(' ').next().unwrap();
    let url = format!("{place}vault-snapshot-1.snap");
    let begun = load(&url).await.unwrap();
    assert_eq!(
        (&begun["url"], &begun["status"]),
        (&json!(url), &json!("loading"))
    );
    assert_eq!(begun["auto_config_name"], "nightly");
    let status = node
        .status_that(|status| status.contains_key("loading_error"))
        .await;
    let error = status["loading_error"].as_str().unwrap();
    assert!(error.contains("connect to http://127.0.0.1:1"), "{error}");
}

#[tokio::test]
async fn one_schedule_loads_by_itself() {
    let node = unsealed().await;
    let mut config = s3();
    config["autoload_enabled"] = json!(true);
    for _ in 0..2 {
        node.configure(config.clone()).await.unwrap();
    }
    assert_eq!(node.read(CONFIG).await.unwrap()["autoload_enabled"], true);
    let other = CONFIG.replace("nightly", "weekly");
    let second = node.call(Method::Update, &other, Some(config)).await;
    assert_eq!(
        text(second.unwrap_err()),
        "autoload_enabled is already set for nightly"
    );
}
