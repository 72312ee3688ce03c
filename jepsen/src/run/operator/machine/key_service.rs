//! A loopback double of the transit, AWS, Google and Azure key services.
//!
//! It protects nothing: a ciphertext is the key's name and version followed by the plaintext.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::run::operator::model::Seal;

/// A service that is down takes this long to say so, as a remote one would.
const OUTAGE_DELAY: Duration = Duration::from_millis(100);

pub struct KeyService {
    address: SocketAddr,
    state: Arc<State>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct State {
    is_down: AtomicBool,
    version: AtomicU32,
}

impl KeyService {
    pub fn start() -> anyhow::Result<Self> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let (address, state, mut task) = (listener.local_addr()?, Arc::default(), JoinSet::new());
        task.spawn(serve(TcpListener::from_std(listener)?, Arc::clone(&state)));
        Ok(Self {
            address,
            state,
            _task: task,
        })
    }

    pub fn set_down(&self, is_down: bool) {
        self.state.is_down.store(is_down, Relaxed);
    }

    /// Encrypts under a new version of every key from now on.
    pub fn rotate(&self) {
        self.state.version.fetch_add(1, Relaxed);
    }

    /// Variables that keep a server's cloud clients from contacting anything else.
    pub fn environment(&self) -> [(&'static str, String); 5] {
        let url = format!("http://{}", self.address);
        [
            ("GCE_METADATA_HOST", self.address.to_string()),
            ("GOOGLE_APPLICATION_CREDENTIALS", String::new()),
            ("AZURE_AUTHORITY_HOST", url.clone()),
            ("AWS_KMS_ENDPOINT", url.clone()),
            ("HOLDFAST_TRANSIT_SEAL_ADDR", url),
        ]
    }

    /// The `seal` stanza of a server that uses this service; empty for Shamir.
    pub fn stanza(&self, seal: Seal, is_disabled: bool) -> String {
        let Some(kind) = seal.kind else {
            return String::new();
        };
        let (url, key) = (format!("http://{}", self.address), name(seal));
        let secret = |version: u32| format!("{:032x}{version:032x}", seal.key);
        let mut fields = match kind {
            "transit" => json!({"address": url, "mount_path": "transit", "key_name": key}),
            "awskms" => json!({
                "endpoint": url, "region": "eu-west-1", "kms_key_id": key,
                "access_key": key, "secret_key": "secret",
            }),
            "gcpckms" => json!({
                "endpoint": url, "project": "p", "region": "r", "key_ring": "r", "crypto_key": key,
            }),
            "azurekeyvault" => json!({
                "endpoint": url, "vault_name": "v", "key_name": key,
                "tenant_id": "t", "client_id": "c", "client_secret": "secret",
            }),
            _ => json!({
                "current_key_id": format!("{key}-{}", seal.version),
                "current_key": secret(seal.version),
            }),
        };
        if let Some(previous) = seal.version.checked_sub(1) {
            fields["previous_key_id"] = format!("{key}-{previous}").into();
            fields["previous_key"] = secret(previous).into();
        }
        fields["disabled"] = is_disabled.into();
        let fields = fields.as_object().into_iter().flatten();
        let lines = String::from_iter(fields.map(|(key, value)| format!("  {key} = {value}\n")));
        format!("seal \"{kind}\" {{\n{lines}}}\n")
    }
}

/// Eight characters, so that a ciphertext that starts with it is still base64.
fn name(seal: Seal) -> String {
    format!("wrap{:04}", seal.key)
}

async fn serve(listener: TcpListener, state: Arc<State>) {
    while let Ok((stream, _)) = listener.accept().await {
        let state = Arc::clone(&state);
        let service = service_fn(move |request| handle(Arc::clone(&state), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn handle(
    state: Arc<State>,
    request: Request<Incoming>,
) -> Result<Response<String>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    // AWS names the key only in its credentials, and the others in the path.
    let target = format!("{} {:?}", head.uri, head.headers.get("authorization"));
    let (status, body) = if state.is_down.load(Relaxed) {
        tokio::time::sleep(OUTAGE_DELAY).await;
        (StatusCode::SERVICE_UNAVAILABLE, Value::Null)
    } else {
        let body = respond(&target, &body, state.version.load(Relaxed));
        body.map_or((StatusCode::BAD_REQUEST, Value::Null), |it| {
            (StatusCode::OK, it)
        })
    };
    let mut response = Response::new(body.to_string());
    *response.status_mut() = status;
    Ok(response)
}

/// One response has the fields of all four protocols.
fn respond(target: &str, body: &Value, version: u32) -> Option<Value> {
    let Some((start, _)) = target.match_indices("wrap0").next() else {
        return Some(json!({"access_token": "token"}));
    };
    let key = target.get(start..start + 8)?;
    let field = |names: [&str; 3]| names.into_iter().find_map(|name| body[name].as_str());
    let plaintext = field(["plaintext", "Plaintext", "value"]);
    if let Some(plaintext) = plaintext.filter(|_| !target.contains("unwrapkey")) {
        let (text, id) = (
            format!("{key}{version:04}{plaintext}"),
            format!("{key}/{version}"),
        );
        return Some(json!({
            "data": {"ciphertext": format!("vault:v{version}:{text}")},
            "CiphertextBlob": text, "ciphertext": text, "value": text,
            "KeyId": id, "name": id, "kid": id,
        }));
    }
    let ciphertext = field(["ciphertext", "CiphertextBlob", "value"])?;
    let text = ciphertext.rsplit(':').next()?.strip_prefix(key)?.get(4..)?;
    Some(json!({"data": {"plaintext": text}, "Plaintext": text, "plaintext": text, "value": text}))
}
