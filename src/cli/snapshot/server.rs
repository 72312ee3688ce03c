//! The server that the transfer commands talk to: named and trusted as `bao`
//! and `vault` have it, by flags, environment and token file.

use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Request, Response, StatusCode};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::discovery::{JoinStanza, JoinTarget, read_body, send};
use crate::http::Body;

/// Each flag has a variable: BAO_ADDR, BAO_CACERT, BAO_CLIENT_CERT,
/// BAO_CLIENT_KEY, BAO_TLS_SERVER_NAME, or the same with VAULT_. The token is
/// BAO_TOKEN, or ~/.vault-token as written by `bao login`.
#[derive(Args, Debug)]
pub struct ServerFlags {
    /// URL of any node's API (default: https://127.0.0.1:8200).
    #[arg(long, value_name = "URL")]
    address: Option<String>,
    /// PEM file of the CA that signed the server's certificate.
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<String>,
    /// PEM file of a client certificate.
    #[arg(long, value_name = "FILE")]
    client_cert: Option<String>,
    /// PEM file of the client certificate's private key.
    #[arg(long, value_name = "FILE")]
    client_key: Option<String>,
    /// Name expected in the server's certificate.
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
}

/// One node.
#[derive(Clone)]
pub struct Server {
    target: JoinTarget,
    token: Zeroizing<String>,
}

const ANSWER_BYTES_MAX: usize = 1 << 20;

impl ServerFlags {
    /// Flags, then the environment.
    ///
    /// # Errors
    /// An address that is none, a file that cannot be read.
    pub fn server(&self) -> anyhow::Result<Server> {
        let or = |flag: &Option<String>, name: &str| {
            let given = flag.clone().or_else(|| variable(name));
            given.unwrap_or_default()
        };
        if variable("SKIP_VERIFY").is_some_and(|text| text != "false" && text != "0") {
            bail!("BAO_SKIP_VERIFY is not supported: name the certificate with -ca-cert");
        }
        let address = match or(&self.address, "ADDR") {
            none if none.is_empty() => "https://127.0.0.1:8200".to_owned(),
            address => address,
        };
        let stanza = JoinStanza {
            leader_api_addr: address.clone(),
            leader_ca_cert_file: or(&self.ca_cert, "CACERT"),
            leader_client_cert_file: or(&self.client_cert, "CLIENT_CERT"),
            leader_client_key_file: or(&self.client_key, "CLIENT_KEY"),
            leader_tls_servername: or(&self.tls_server_name, "TLS_SERVER_NAME"),
            ..JoinStanza::default()
        };
        let target = JoinTarget::new(&stanza).with_context(|| format!("server {address}"))?;
        Ok(Server {
            target,
            token: token(),
        })
    }
}

/// `BAO_…`, else `VAULT_…`; empty is not set.
fn variable(name: &str) -> Option<String> {
    let of = |prefix| std::env::var(format!("{prefix}_{name}")).ok();
    let is_set = |text: &String| !text.is_empty();
    of("BAO")
        .filter(is_set)
        .or_else(|| of("VAULT").filter(is_set))
}

/// Empty when there is none.
fn token() -> Zeroizing<String> {
    if let Some(token) = variable("TOKEN") {
        return Zeroizing::new(token);
    }
    let home = std::env::var_os("HOME")
        .map(PathBuf::from)
        .unwrap_or_default();
    // A node without a cluster asks for none.
    let token = std::fs::read_to_string(home.join(".vault-token")).unwrap_or_default();
    Zeroizing::new(token.trim().to_owned())
}

impl Server {
    /// Sends one request over a connection of its own; returns when the head of
    /// the answer is there.
    ///
    /// # Errors
    /// The connection.
    pub async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Body,
        length: u64,
    ) -> anyhow::Result<Response<Incoming>> {
        let request = Request::builder()
            .method(method)
            .uri(format!("/v1/sys/storage/raft/{path}"))
            .header("X-Vault-Request", "true")
            .header("X-Vault-Token", self.token.as_str())
            .header(CONTENT_LENGTH, length)
            .body(body)
            .context("the token contains invalid characters")?;
        let answer = send(&self.target, request).await?;
        if answer.status().is_redirection() {
            let location = answer.headers().get("location");
            let location = location
                .and_then(|it| it.to_str().ok())
                .unwrap_or("another server");
            bail!("the server redirects to {location}: set BAO_ADDR to it");
        }
        if answer.status() == StatusCode::FORBIDDEN && self.token.is_empty() {
            bail!("no token: set BAO_TOKEN, or log in with `bao login`");
        }
        Ok(answer)
    }
}

/// The `data` of a JSON answer, or its errors.
///
/// # Errors
/// What the server says; an answer that is no JSON.
pub async fn data_of(answer: Response<Incoming>) -> anyhow::Result<Value> {
    let status = answer.status();
    let body = read_body(answer.into_body(), ANSWER_BYTES_MAX).await?;
    if status.is_success() && body.is_empty() {
        return Ok(Value::Null);
    }
    let mut answer: Value = serde_json::from_slice(&body).unwrap_or_default();
    if status.is_success() {
        return Ok(answer["data"].take());
    }
    let texts = answer["errors"].as_array().into_iter().flatten();
    let texts: Vec<&str> = texts.filter_map(Value::as_str).collect();
    bail!("the server returned {status}: {}", texts.join("; "));
}
