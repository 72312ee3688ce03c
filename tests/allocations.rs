//! Fails when a request allocates more than it used to. Lower a budget when a change beats it.
//!
//! The server runs in this process, so this must be the only test in its binary.

#[path = "cluster/ports.rs"]
mod ports;

use std::alloc::System;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Allocations and allocated bytes. The bytes are mostly futures.
type Cost = (usize, usize);

/// Method, path, and the highest cost without and with an audit device.
const BUDGETS: [(&str, &str, [Cost; 2]); 4] = [
    ("PUT", "v1/a", [(98, 56_000), (153, 70_000)]),
    ("GET", "v1/a", [(53, 43_000), (103, 56_000)]),
    ("PUT", "v2/data/a", [(167, 72_000), (245, 88_000)]),
    ("GET", "v2/data/a", [(85, 49_000), (146, 64_000)]),
];

struct Client {
    stream: TcpStream,
    token: String,
    buffer: Vec<u8>,
}

impl Client {
    fn encode(&self, method: &str, path: &str, body: &str) -> String {
        let (token, length) = (&self.token, body.len());
        format!(
            "{method} /v1/{path} HTTP/1.1\r\nHost: a\r\nX-Vault-Token: {token}\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        )
    }

    /// Returns the body, or the whole response if it is an error. Allocates nothing.
    fn send(&mut self, request: &str) -> Result<&str, &str> {
        self.stream.write_all(request.as_bytes()).unwrap();
        let mut length = 0;
        let is_whole = |text: &[u8]| {
            text.ends_with(b"}\n")
                || text.starts_with(b"HTTP/1.1 204") && text.ends_with(b"\r\n\r\n")
        };
        while !is_whole(&self.buffer[..length]) {
            let more = self.stream.read(&mut self.buffer[length..]).unwrap();
            assert_ne!(more, 0, "the server closed the connection");
            length += more;
        }
        let text = str::from_utf8(&self.buffer[..length]).unwrap();
        match text.split_once("\r\n\r\n") {
            Some((_, body)) if text.starts_with("HTTP/1.1 2") => Ok(body),
            _ => Err(text),
        }
    }

    fn put(&mut self, path: &str, body: Value) -> Value {
        let request = self.encode("PUT", path, &body.to_string());
        serde_json::from_str(self.send(&request).unwrap()).unwrap_or_default()
    }

    /// The median of many requests, which leaves out the server's timers.
    fn cost(&mut self, method: &str, path: &str) -> Cost {
        let body = json!({"data": {"value": "x".repeat(256)}}).to_string();
        let request = self.encode(method, path, if method == "PUT" { &body } else { "" });
        let (mut counts, mut bytes) = ([0; 101], [0; 101]);
        for (count, bytes) in counts.iter_mut().zip(&mut bytes) {
            let region = Region::new(ALLOCATOR);
            self.send(&request).unwrap();
            let change = region.change();
            (*count, *bytes) = (
                change.allocations + change.reallocations,
                change.bytes_allocated,
            );
        }
        counts.sort_unstable();
        bytes.sort_unstable();
        (counts[50], bytes[50])
    }
}

fn wait_for<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(Instant::now() < deadline, "the server did not start");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Starts a single node, and returns a client with its root token.
fn start(folder: &std::path::Path) -> Client {
    let [api, cluster] = [(); 2].map(|()| ports::free_address());
    let (config, data) = (folder.join("config.json"), folder.join("data"));
    let settings = json!({
        "storage": {"raft": {"path": data, "node_id": "a"}},
        "listener": {"tcp": {"address": api, "cluster_address": cluster, "tls_disable": true}},
        "api_addr": format!("http://{api}"),
        "cluster_addr": format!("https://{cluster}"),
        "disable_mlock": true,
        "unsafe_allow_api_audit_creation": true,
        "log_level": "error",
    });
    std::fs::create_dir(data).unwrap();
    std::fs::write(&config, settings.to_string()).unwrap();
    std::thread::spawn(move || {
        let arguments = [
            "holdfast".into(),
            "server".into(),
            "-config".into(),
            config.into(),
        ];
        let server = holdfast::cli::run(arguments.into_iter());
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(server)
            .unwrap()
    });
    let mut client = Client {
        stream: wait_for(|| TcpStream::connect(api).ok()),
        token: String::new(),
        buffer: vec![0; 1 << 16],
    };
    let status = client.encode("GET", "sys/init", "");
    wait_for(|| client.send(&status).ok().map(drop));
    let keys = client.put(
        "sys/init",
        json!({"secret_shares": 1, "secret_threshold": 1}),
    );
    client.put("sys/unseal", json!({"key": keys["keys"][0]}));
    client.token = keys["root_token"].as_str().unwrap().to_owned();
    let health = client.encode("GET", "sys/health", "");
    wait_for(|| client.send(&health).ok().map(drop));
    client
}

#[test]
fn requests_stay_within_their_allocation_budgets() {
    let folder = tempfile::tempdir().unwrap();
    let mut client = start(folder.path());
    client.put("sys/mounts/v1", json!({"type": "kv"}));
    client.put("sys/mounts/v2", json!({"type": "kv-v2"}));
    let policy = r#"path "v*" { capabilities = ["create", "read", "update"] }"#;
    client.put("sys/policies/acl/app", json!({"policy": policy}));
    let created = client.put("auth/token/create", json!({"policies": ["app"]}));
    let mut other_token = created["auth"]["client_token"].as_str().unwrap().to_owned();
    let mut excesses = Vec::new();
    for is_audited in [false, true] {
        if is_audited {
            let options = json!({"file_path": folder.path().join("audit.log")});
            client.put(
                "sys/audit/file",
                json!({"type": "file", "options": options}),
            );
        }
        std::mem::swap(&mut client.token, &mut other_token);
        for (method, path, budgets) in BUDGETS {
            let (cost, budget) = (client.cost(method, path), budgets[usize::from(is_audited)]);
            let line = format!("{method} {path}, audited: {is_audited}: {cost:?} of {budget:?}");
            println!("{line}");
            excesses.extend((budget.0 < cost.0 || budget.1 < cost.1).then_some(line));
        }
        std::mem::swap(&mut client.token, &mut other_token);
    }
    assert!(excesses.is_empty(), "{excesses:#?}");
}
