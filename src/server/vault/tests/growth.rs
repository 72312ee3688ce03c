//! The work of a request does not grow with unrelated state. The tests count storage
//! accesses over shared storage, where each one is a query.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::*;
use crate::physical::{PeerInfo, Reader};
use crate::shared::journal::Journal;
use crate::shared::{Change, SharedBackend, SharedStorage, StepError, Succession};
use crate::types::{Pair, StoredValue};
use crate::vault::mounts::MountTable;
use crate::vault::storage::keys_below;
use crate::vault::tokens::LEASES;

#[tokio::test]
async fn mount_change_and_next_read_ignore_other_mounts() {
    let server = Server::start().await;
    let change = async || {
        server.put("sys/mounts/a", json!({"type": "kv"})).await;
        server.put("a/key", json!({"v": 1})).await;
        let tuning = json!({"description": "tuned"});
        server.put("sys/mounts/a/tune", tuning).await;
        let ends = json!({"from": "a", "to": "b"});
        server.put("sys/remount", ends).await;
        server.get("b/key").await.unwrap();
        server.delete("sys/mounts/b").await;
        server.get("b/key").await.unwrap_err();
    };
    change().await;
    let few = reads(change()).await;
    server
        .fill("sys/mounts/m", 100, json!({"type": "kv"}))
        .await;
    let many = reads(change()).await;
    // A background task may update the table in place of a request.
    assert!(many <= few + 50, "{few} reads grew to {many}");
}

#[tokio::test]
async fn mount_table_matches_its_view_in_any_order() {
    let server = Server::start().await;
    let mut views = Vec::new();
    for number in 0..40 {
        let path = format!("sys/mounts/m{number}");
        server.put(&path, json!({"type": "kv"})).await;
        if number % 3 == 2 {
            server.delete(&format!("sys/mounts/m{}", number - 2)).await;
        }
        let session = server.vault.storage.session().await.unwrap();
        views.push((mount_paths(&session).await, session));
        assert_eq!(views[number].0.len(), 4 + number + 1 - (number + 1) / 3);
    }
    for position in [38, 39, 0, 1, 9, 4, 39, 30, 0, 39] {
        let (expected, session) = &views[position];
        assert_eq!(mount_paths(session).await, *expected, "view {position}");
    }
}

// Version 0.1.0 rewrites the `sys/` entry without recording which mount changed.
#[tokio::test]
async fn unrecorded_mount_change_is_seen() {
    let server = Server::start().await;
    server.fill("sys/mounts/m", 2, json!({"type": "kv"})).await;
    let before = server.vault.storage.session().await.unwrap();
    let table = MountTable::read(&before).await.unwrap();
    let (system, mut batch) = (table.at("sys/").unwrap(), before.batch());
    batch.put(&system.storage_path, &system.entry.to_json());
    batch.delete(&table.at("m0/").unwrap().storage_path);
    server.vault.storage.commit(batch).await.unwrap();
    server.delete("sys/mounts/m1").await;
    assert!(mount_paths(&before).await.contains(&"m0/".to_owned()));
    let after = mount_paths(&server.vault.storage.session().await.unwrap()).await;
    assert_eq!(after, ["auth/token/", "cubbyhole/", "identity/", "sys/"]);
}

#[tokio::test]
async fn page_of_a_list_reads_only_that_page() {
    let server = Server::start().await;
    server.put("sys/mounts/kv", json!({"type": "kv"})).await;
    let method = json!({"type": "approle"});
    server.put("sys/auth/approle", method).await;
    let body = json!({"token_ttl": "1h"});
    let folders = ["kv", "auth/approle/role", "auth/token/roles"];
    for folder in folders {
        server.fill(&format!("{folder}/n"), 80, body.clone()).await;
    }
    for _ in 0..80 {
        server.token(&server.root, &["default"]).await;
    }
    for folder in folders
        .iter()
        .chain(&["sys/leases/lookup/auth/token/create"])
    {
        let all = server.list(folder, "", 0).await;
        let page = async { assert_eq!(server.list(folder, &all[9], 5).await, all[10..15]) };
        let count = reads(page).await;
        assert!(count < 30, "{count} reads for {folder}");
        assert!(server.list(folder, &all[79], 5).await.is_empty());
    }
}

#[tokio::test]
async fn page_of_a_kv2_list_reads_no_names_until_they_change() {
    let server = Server::start().await;
    server.put("sys/mounts/kv", json!({"type": "kv-v2"})).await;
    let secret = json!({"data": {"v": 1}});
    server.fill("kv/data/n", 150, secret.clone()).await;
    let page = async || server.list("kv/metadata", "n10", 2).await;
    assert_eq!(page().await, ["n100", "n101"]);
    server.put("kv/data/n100", secret.clone()).await;
    let count = reads(page()).await;
    assert!(count < 30, "{count} reads");

    server.put("kv/data/n100/a", secret).await;
    assert_eq!(page().await, ["n100", "n100/"]);
    server.delete("kv/metadata/n100").await;
    assert_eq!(page().await, ["n100/", "n101"]);
    server.delete("kv/metadata/n100/a").await;
    let settings = json!({"max_versions": 3});
    server.put("kv/metadata/n10-", settings).await;
    assert_eq!(page().await, ["n10-", "n101"]);
}

#[tokio::test]
async fn policy_count_does_not_add_reads_until_a_policy_changes() {
    let server = Server::start().await;
    server.put("sys/mounts/kv", json!({"type": "kv"})).await;
    let rule = |may: &str| json!({"policy": format!("path \"kv/*\" {{capabilities=[{may:?}]}}")});
    server.fill("sys/policy/p", 50, rule("read")).await;
    let names: Vec<_> = (0..50).map(|number| format!("p{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let (mut counts, mut token) = (Vec::new(), String::new());
    for policies in [&names[..1], &names[..]] {
        token = server.token(&server.root, policies).await;
        server.put("kv/a", json!({"v": 1})).await;
        let read = async || server.call(&token, Method::Read, "kv/a", None).await;
        read().await.unwrap();
        server.put("identity/entity", json!({})).await;
        server.get("kv/a").await.unwrap();
        server.token(&server.root, &[]).await;
        counts.push(reads(async { read().await.unwrap() }).await);
    }
    assert!(counts[1] <= counts[0] + 5, "{counts:?}");

    let read = async || server.call(&token, Method::Read, "kv/a", None).await;
    server.put("sys/policy/p49", rule("deny")).await;
    server.put("kv/a", json!({"v": 2})).await;
    read().await.unwrap_err();
    server.delete("sys/policy/p49").await;
    read().await.unwrap();
}

#[tokio::test]
async fn revocation_writes_no_lease_of_a_descendant() {
    const CHILDREN: usize = 300;
    let server = Server::start().await;
    let parent = server.token(&server.root, &["root"]).await;
    for _ in 0..CHILDREN {
        server.token(&parent, &["default"]).await;
    }
    let before = server.storage.puts.load(Ordering::Relaxed);
    let body = json!({"token": parent});
    server.put("auth/token/revoke", body).await;
    let puts = server.storage.puts.load(Ordering::Relaxed) - before;
    assert!(puts < CHILDREN + 10, "{puts} entries were written");
    assert_eq!(server.lease_count().await, 0);
}

// A fixed number for each pass would fall behind clients that create tokens faster.
#[tokio::test]
async fn one_pass_revokes_all_expired_tokens() {
    let server = Server::start().await;
    // Otherwise the server's own task could take a share of the work.
    server.vault.tasks.stop();
    server.vault.tokens.end_what_is_due().await.unwrap();
    let session = server.vault.storage.session().await.unwrap();
    let salt = crate::vault::tokens::present_salt(&session).await.unwrap();
    let (mut batch, hour) = (session.batch(), Duration::from_secs(3600));
    let issued = std::time::SystemTime::now() - 2 * hour;
    for _ in 0..1100 {
        crate::vault::tokens::NewToken::by("auth/token/create", "", Vec::new(), hour, issued)
            .put(&mut batch, &salt);
    }
    server.vault.storage.commit(batch).await.unwrap();
    let pass = server.vault.tokens.end_what_is_due();
    pass.await.unwrap();
    assert_eq!(server.lease_count().await, 0);
}

async fn mount_paths(session: &storage::Session) -> Vec<String> {
    let table = MountTable::read(session).await.unwrap();
    table.all().map(|mount| mount.entry.api_path()).collect()
}

tokio::task_local! {
    static READS: Cell<usize>;
}

/// The entries and names that `work` reads, without those of background tasks.
async fn reads(work: impl Future) -> usize {
    let counted = async {
        work.await;
        READS.with(Cell::get)
    };
    READS.scope(Cell::new(0), counted).await
}

fn count(reads: usize) {
    let _ = READS.try_with(|total| total.set(total.get() + reads));
}

struct Server {
    vault: Arc<Vault>,
    storage: Arc<CountedStorage>,
    root: String,
}

impl Server {
    async fn start() -> Self {
        let storage = Arc::new(CountedStorage {
            journal: Journal::in_memory(),
            puts: AtomicUsize::new(0),
        });
        let backend = SharedBackend::new(storage.clone(), None, PeerInfo::default());
        let parts = VaultParts {
            leader_api: Arc::new(Directory::default()),
            generate_peer_keyring: || b"{\"keys\":[]}".to_vec(),
            scratch: Arc::default(),
        };
        let vault = Vault::with_parts(backend, VaultOptions::default(), parts);
        let request = InitRequest {
            secret_shares: 1,
            secret_threshold: 1,
            unsupported: Vec::new(),
        };
        let keys = vault.init(request).await.unwrap();
        unseal(&vault, &keys.shares).await;
        while !vault.storage.is_active() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Self {
            vault,
            storage,
            root: keys.root_token.to_string(),
        }
    }

    async fn call(
        &self,
        token: &str,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response, VaultError> {
        let request = request(method, path, Some(token), body.map(object));
        Box::pin(self.vault.handle(request)).await
    }

    async fn get(&self, path: &str) -> Result<Response, VaultError> {
        self.call(&self.root, Method::Read, path, None).await
    }

    async fn put(&self, path: &str, body: Value) {
        let put = self.call(&self.root, Method::Update, path, Some(body));
        put.await.unwrap();
    }

    async fn delete(&self, path: &str) {
        let deleted = self.call(&self.root, Method::Delete, path, None);
        deleted.await.unwrap();
    }

    async fn fill(&self, prefix: &str, count: usize, body: Value) {
        for number in 0..count {
            self.put(&format!("{prefix}{number}"), body.clone()).await;
        }
    }

    async fn list(&self, folder: &str, after: &str, limit: usize) -> Vec<String> {
        let mut request = request(Method::List, &format!("{folder}/"), Some(&self.root), None);
        request.query.insert("after".to_owned(), after.to_owned());
        request.query.insert("limit".to_owned(), limit.to_string());
        let response = Box::pin(self.vault.handle(request)).await.unwrap();
        serde_json::from_value(response.data.unwrap()["keys"].take()).unwrap()
    }

    async fn token(&self, parent: &str, policies: &[&str]) -> String {
        let body = Some(json!({"policies": policies, "ttl": "1h"}));
        let made = self.call(parent, Method::Update, "auth/token/create", body);
        let auth = made.await.unwrap().auth.unwrap();
        auth["client_token"].as_str().unwrap().to_owned()
    }

    async fn lease_count(&self) -> usize {
        let session = self.vault.storage.session().await.unwrap();
        keys_below(&session, LEASES.to_owned()).await.unwrap().len()
    }
}

struct CountedStorage {
    journal: Arc<Journal>,
    puts: AtomicUsize,
}

type Stored<'a, T> = BoxFuture<'a, Result<T, PhysicalError>>;

impl SharedStorage for CountedStorage {
    fn picture(&self) -> Stored<'_, Arc<dyn Reader>> {
        Box::pin(async { Ok(Arc::new(CountedReader(self.journal.picture().await?)) as _) })
    }

    fn values<'a>(&'a self, keys: &'a [&'a str]) -> Stored<'a, Vec<Option<StoredValue>>> {
        self.journal.values(keys)
    }

    fn page<'a>(&'a self, after: Option<&'a str>) -> Stored<'a, Vec<Pair>> {
        self.journal.page(after)
    }

    fn step<'a>(
        &'a self,
        expected: &'a [u8],
        next: &'a [u8],
        changes: &'a [Change<'a>],
    ) -> BoxFuture<'a, Result<bool, StepError>> {
        let puts = changes.iter().filter(|change| change.value.is_some());
        self.puts.fetch_add(puts.count(), Ordering::Relaxed);
        self.journal.step(expected, next, changes)
    }

    fn seize<'a>(&'a self, succession: &'a Succession<'a>) -> Stored<'a, Vec<u8>> {
        self.journal.seize(succession)
    }
}

/// Returns a new copy of each value, as a database does.
struct CountedReader(Arc<dyn Reader>);

impl Reader for CountedReader {
    fn value<'a>(&'a self, key: &'a str) -> Stored<'a, Option<StoredValue>> {
        count(1);
        let copy = |value: StoredValue| Pair::new("", &value).stored();
        Box::pin(async move { Ok(self.0.value(key).await?.map(copy)) })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Stored<'a, Vec<String>> {
        self.list_from(prefix, "", usize::MAX)
    }

    fn list_from<'a>(
        &'a self,
        prefix: &'a str,
        from: &'a str,
        limit: usize,
    ) -> Stored<'a, Vec<String>> {
        Box::pin(async move {
            let names = self.0.list_from(prefix, from, limit).await?;
            count(1 + names.len());
            Ok(names)
        })
    }

    fn folder_digest(&self, prefix: &str) -> Option<u128> {
        self.0.folder_digest(prefix)
    }

    fn restore_epoch(&self) -> u64 {
        self.0.restore_epoch()
    }

    fn applied_index(&self) -> u64 {
        0
    }
}
