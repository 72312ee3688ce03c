//! The production router and vault over in-memory storage, without sockets.

use std::sync::Arc;
use std::time::Duration;

use holdfast::discovery::Host;
use holdfast::http::forward::{self, Dial, Stream};
use holdfast::http::{Arrival, Identity, Router, Spool};
use holdfast::physical::in_memory::InMemory;
use holdfast::physical::{BoxFuture, Physical};
use holdfast::vault::{
    AutoJoinTarget, JoinFailure, JoinTarget, LeaderApi, LeaderApiError, MemberSeal, Vault,
    VaultOptions, VaultParts,
};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use serde_json::{Map, Value, json};
use tokio::runtime::Runtime;

/// A runtime without an I/O driver, so that an attempt to use a socket panics.
pub fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().build().expect("build a runtime")
}

pub struct Server {
    router: Arc<Router>,
    pub backend: Arc<InMemory>,
    pub root_token: String,
    pub unseal_key: String,
}

impl Server {
    pub fn uninitialized(backend: Arc<InMemory>, network: Network) -> Self {
        let options = VaultOptions {
            cluster_address: CLUSTER_ADDRESS.to_owned(),
            ..VaultOptions::default()
        };
        let parts = VaultParts {
            leader_api: Arc::new(network),
            generate_peer_keyring: || include_bytes!("../corpus/keyring/seed-0").to_vec(),
            scratch: Arc::default(),
        };
        let identity = Identity {
            version: String::new(),
            holdfast_version: String::new(),
            build_date: String::new(),
            storage_type: "raft".to_owned(),
            headers: http::HeaderMap::new(),
        };
        let vault = Vault::with_parts(backend.clone(), options, parts);
        let forwarder = Arc::new(forward::Client::new(Network(None)));
        let spool = Spool::over(Arc::default());
        Self {
            router: Router::new(Arc::new(vault), forwarder, identity, spool, Duration::ZERO),
            backend,
            root_token: String::new(),
            unseal_key: String::new(),
        }
    }

    pub async fn unsealed() -> Self {
        let mut server = Self::uninitialized(InMemory::new("leader"), Network(None));
        let shares = json!({"secret_shares": 1, "secret_threshold": 1});
        let keys = server.write("sys/init", shares).await;
        server.root_token = keys["root_token"].as_str().expect("a token").to_owned();
        server.unseal_key = keys["keys"][0].as_str().expect("a key").to_owned();
        server
            .write("sys/unseal", json!({"key": server.unseal_key}))
            .await;
        server
    }

    /// Counts the transactions committed so far.
    pub fn index(&self) -> u64 {
        self.backend.local().applied_index()
    }

    /// Serves a request and checks what must hold for every response.
    pub async fn send(&self, request: Request<Vec<u8>>) -> Response<Value> {
        let has_body = request.method() != Method::HEAD;
        let request = request.map(|body| Full::from(body).map_err(Into::into).boxed_unsync());
        let (head, body) = self
            .router
            .route(request, &Arrival::default())
            .await
            .into_parts();
        let body = body.collect().await.expect("a complete body").to_bytes();
        assert!(head.headers.contains_key("cache-control"));
        let is_json = head
            .headers
            .get("content-type")
            .is_some_and(|kind| kind == "application/json");
        let body: Value = match is_json && has_body && !body.is_empty() {
            true => serde_json::from_slice(&body).expect("the response is JSON"),
            false => String::from_utf8_lossy(&body).into(),
        };
        // The router turns a handler's panic into this error.
        let error = body["errors"][0].as_str().unwrap_or_default();
        assert!(head.status != 500 || !error.contains("request handler stopped"));
        Response::from_parts(head, body)
    }

    pub async fn call(
        &self,
        token: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Response<Value> {
        let request = Request::builder().method(method).uri(format!("/v1/{path}"));
        let request = request
            .header("x-vault-token", token)
            .body(body.to_string().into_bytes());
        self.send(request.expect("a valid request")).await
    }

    /// A write by root that must succeed.
    pub async fn write(&self, path: &str, body: Value) -> Value {
        let response = self.call(&self.root_token, "PUT", path, &body).await;
        assert!(response.status().is_success(), "{path}: {response:?}");
        response.into_body()
    }

    /// The `data` of a read by root that must succeed.
    pub async fn read(&self, path: &str) -> Value {
        let response = self.call(&self.root_token, "GET", path, &Value::Null).await;
        assert_eq!(response.status(), 200, "{path}: {response:?}");
        response.into_body()["data"].take()
    }

    pub async fn create_token(&self, id: &str, policies: &[&str]) {
        let body = json!({"id": id, "policies": policies, "no_default_policy": true});
        self.write("auth/token/create", body).await;
    }
}

pub const CLUSTER_ADDRESS: &str = "node.invalid:8201";

/// Every address leads to this proxy, or nowhere.
pub struct Network(pub Option<Arc<super::join::Proxy>>);

impl LeaderApi for Network {
    fn put<'a>(
        &'a self,
        target: &'a JoinTarget,
        path: &'a str,
        body: Value,
    ) -> BoxFuture<'a, Result<Map<String, Value>, LeaderApiError>> {
        Box::pin(async move {
            let proxy = self.0.as_ref().ok_or(LeaderApiError::Unreachable {
                kind: JoinFailure::Tcp,
                reason: "no network".to_owned(),
            })?;
            proxy.relay(target, path, body).await
        })
    }

    fn member<'a>(&'a self, _: &'a JoinTarget) -> BoxFuture<'a, Option<MemberSeal>> {
        Box::pin(async { None })
    }

    fn newcomer<'a>(&'a self, _: &'a JoinTarget) -> BoxFuture<'a, Option<String>> {
        Box::pin(async { None })
    }

    fn discover<'a>(
        &'a self,
        _: &'a AutoJoinTarget,
    ) -> BoxFuture<'a, Result<Vec<Host>, LeaderApiError>> {
        let host = "leader.invalid".to_owned();
        Box::pin(async { Ok(vec![Host { host, port: None }]) })
    }
}

impl Dial for Network {
    fn active(&self) -> Option<String> {
        None
    }

    fn dial(&self) -> BoxFuture<'_, std::io::Result<Box<dyn Stream>>> {
        Box::pin(async { Err(std::io::ErrorKind::NetworkUnreachable.into()) })
    }
}
