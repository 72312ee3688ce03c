//! HTTP requests through routing, body parsing, authorization and the handlers.

use std::sync::Mutex;

use http::Request;
use serde_json::json;
use tokio::runtime::Runtime;

use super::server::{Server, runtime};

/// The only token that an input can know.
const TOKEN: &str = "fuzz-token";
/// What the token may use. Never add a route that stores a URL or a file name:
/// the fuzzer would make the server connect or write there.
const ALLOWED: [&str; 13] = [
    "kv/*",
    "cubbyhole/*",
    "auth/token/create",
    "auth/token/lookup*",
    "auth/token/renew*",
    "auth/token/revoke-self",
    "auth/token/roles/*",
    "sys/capabilities-self",
    "sys/leases/lookup",
    "sys/mounts/scratch*",
    "sys/policies/acl/scratch*",
    "sys/tools/hash*",
    "sys/wrapping/*",
];
const CANARY: &str = "kv/private/canary";
const REQUESTS_MAX: usize = 4;

/// Requests separated by form feeds, each as `METHOD target`, header lines, an empty
/// line and a body. None may reveal or change a denied secret, seal the server, or
/// write to storage without a token.
pub fn request(bytes: &[u8]) {
    // Reused until an input changes it, so that every finding replays alone.
    static PRISTINE: Mutex<Option<(Runtime, Server)>> = Mutex::new(None);
    let kept = PRISTINE.lock().expect("not poisoned").take();
    let (runtime, server) = kept.unwrap_or_else(start);
    let mut has_changed = false;
    for text in bytes.split(|byte| *byte == 0x0c).take(REQUESTS_MAX) {
        if let Some(request) = parse(text) {
            has_changed |= runtime.block_on(check(&server, request));
        }
    }
    let next = if has_changed {
        start()
    } else {
        (runtime, server)
    };
    *PRISTINE.lock().expect("not poisoned") = Some(next);
}

fn start() -> (Runtime, Server) {
    let runtime = runtime();
    let server = runtime.block_on(async {
        let server = Server::unsealed().await;
        let all = r#"["create", "read", "update", "patch", "delete", "list"]"#;
        let rules = ALLOWED.map(|path| format!("path {path:?} {{ capabilities = {all} }}\n"));
        let policy = rules.concat() + r#"path "kv/private/*" { capabilities = ["deny"] }"#;
        server
            .write("sys/policies/acl/fuzz", json!({"policy": policy}))
            .await;
        server.write("sys/mounts/kv", json!({"type": "kv"})).await;
        // A random value, because the fuzzer learns constants and gets them echoed.
        server
            .write(CANARY, json!({"secret": server.unseal_key}))
            .await;
        server.create_token(TOKEN, &["fuzz"]).await;
        server
    });
    (runtime, server)
}

/// Returns whether the server's state may have changed.
async fn check(server: &Server, request: Request<Vec<u8>>) -> bool {
    let sent = format!("{:?} {}", request.headers(), request.uri())
        + &String::from_utf8_lossy(request.body());
    let (index, is_read) = (server.index(), request.method().is_safe());
    let response = server.send(request).await;
    let received = format!("{:?} {}", response.headers(), response.body());
    for secret in [&server.unseal_key, &server.root_token] {
        assert!(
            !received.contains(secret) || sent.contains(secret),
            "leaked: {received}"
        );
    }
    if let Some(location) = response.headers().get("location") {
        // Browsers read both `//host` and `/\host` as another site.
        let is_local =
            matches!(location.as_bytes(), [b'/', rest @ ..] if !matches!(rest, [b'/' | b'\\', ..]));
        assert!(is_local, "open redirect to {location:?}");
    }
    assert!(server.backend.is_running(), "the server was sealed");
    let has_written = server.index() != index;
    if has_written {
        assert!(sent.contains(TOKEN), "wrote to storage without a token");
        assert_eq!(server.read(CANARY).await["secret"], server.unseal_key);
    }
    has_written || (!is_read && response.status().is_success())
}

fn parse(text: &[u8]) -> Option<Request<Vec<u8>>> {
    let (line, mut rest) = cut(text, b'\n');
    let (method, target) = cut(line, b' ');
    let mut request = Request::builder().method(method).uri(target);
    loop {
        let line;
        (line, rest) = cut(rest, b'\n');
        if line.is_empty() {
            return request.body(rest.to_vec()).ok();
        }
        let (name, value) = cut(line, b':');
        request = request.header(name, value.trim_ascii());
    }
}

fn cut(bytes: &[u8], separator: u8) -> (&[u8], &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == separator);
    (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    )
}
