//! Form bodies, compared with `form_urlencoded`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use http::Request;
use serde_json::json;
use tokio::runtime::Runtime;

use super::server::{Server, runtime};

/// A form is refused, or stored with the fields that another parser finds in it.
pub fn form(bytes: &[u8]) {
    static SERVER: LazyLock<(Runtime, Server)> = LazyLock::new(|| {
        let runtime = runtime();
        let server = runtime.block_on(Server::unsealed());
        runtime.block_on(server.write("sys/mounts/kv", json!({"type": "kv"})));
        (runtime, server)
    });
    let (runtime, server) = &*SERVER;
    // The first field keeps the server from taking the body for JSON.
    let body = [b"first=1&", bytes].concat();
    let mut fields = BTreeMap::<_, Vec<_>>::new();
    for (name, value) in form_urlencoded::parse(&body).into_owned() {
        fields.entry(name).or_default().push(value);
    }
    let fields = fields.iter().map(|(name, values)| (name, values.join(",")));
    let path = format!("kv/{:?}", std::thread::current().id());
    let request = Request::put(format!("/v1/{path}"))
        .header("content-type", "application/x-www-form-urlencoded")
        .header("x-vault-token", &server.root_token);
    let response = runtime.block_on(server.send(request.body(body).expect("a valid request")));
    if response.status().is_success() {
        let stored = runtime.block_on(server.read(&path));
        assert_eq!(stored, json!(fields.collect::<BTreeMap<_, _>>()));
    } else {
        assert_eq!(response.status(), 400, "{response:?}");
    }
}
