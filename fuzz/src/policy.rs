//! Policy texts, written and enforced through the API.

use std::sync::{LazyLock, Mutex};

use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::server::{Server, runtime};

/// The policy `b` grants on the first path and denies the second.
const PATHS: [&str; 4] = ["kv/a/b", "kv/denied", "kv/a", "kv/a/b/c"];
const OTHER: &str = r#"
path "kv/a/*" { capabilities = ["list"] }
path "kv/denied" { capabilities = ["deny"] }"#;

/// A refused policy writes nothing. An accepted one reads back unchanged, merges in
/// any order, never overrides a deny, and allows only what `sys/capabilities` reports.
pub fn policy(bytes: &[u8]) {
    // Every input overwrites the same two policies, so no state carries over.
    static SERVER: LazyLock<Mutex<(Runtime, Server)>> = LazyLock::new(|| {
        let runtime = runtime();
        let server = runtime.block_on(start());
        Mutex::new((runtime, server))
    });
    if let Ok(text) = str::from_utf8(bytes) {
        let (runtime, server) = &*SERVER.lock().expect("not poisoned");
        runtime.block_on(check(server, text));
    }
}

async fn start() -> Server {
    let server = Server::unsealed().await;
    server.write("sys/mounts/kv", json!({"type": "kv"})).await;
    server
        .write("sys/policies/acl/b", json!({"policy": OTHER}))
        .await;
    // A token's policies are merged in the order of their names.
    server.create_token("before", &["a", "b"]).await;
    server.create_token("after", &["b", "c"]).await;
    server
}

async fn check(server: &Server, text: &str) {
    let (body, index) = (json!({"policy": text}), server.index());
    let written = server
        .call(&server.root_token, "PUT", "sys/policies/acl/a", &body)
        .await;
    if !written.status().is_success() {
        assert_eq!(written.status(), 400, "{written:?}");
        return assert_eq!(server.index(), index, "a refused policy was stored");
    }
    server.write("sys/policies/acl/c", body).await;
    let stored = server.read("sys/policies/acl/a").await;
    let stored = stored["policy"].as_str().expect("a policy");
    // The route also accepts base64, which has no braces.
    assert!(stored == text || !text.contains('{'), "{stored}");

    let capabilities = async |token| {
        let body = json!({"token": token, "paths": PATHS});
        server.write("sys/capabilities", body).await["data"].take()
    };
    let reported = capabilities("before").await;
    assert_eq!(reported, capabilities("after").await);
    assert_eq!(reported["kv/denied"], json!(["deny"]));
    for path in PATHS {
        let granted = reported[path].as_array().expect("a list");
        for (method, capability) in [("GET", "read"), ("DELETE", "delete")] {
            let response = server.call("before", method, path, &Value::Null).await;
            let is_granted = granted.contains(&json!(capability));
            assert!(
                is_granted || response.status() == 403,
                "{method} {path}: {response:?}"
            );
            // A grant is spelled out, escaped, or implied by the old `policy = "…"` form.
            let spellings = [capability, "\\", "policy"];
            assert!(
                !is_granted
                    || spellings
                        .iter()
                        .any(|word| stored.to_lowercase().contains(word))
            );
        }
        let write = json!({"color": "red", "size": 1});
        let before = server.call("before", "PUT", path, &write).await.status();
        assert!(
            granted.contains(&json!("create")) || before == 403,
            "PUT {path}"
        );
        if before != 403 {
            server
                .call(&server.root_token, "DELETE", path, &Value::Null)
                .await;
        }
    }
}
