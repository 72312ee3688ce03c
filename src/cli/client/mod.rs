//! The API client behind every command that talks to a server.
//!
//! It never retries: a write whose response was lost may have been committed.
//! Its errors quote neither the token nor the request body.

mod connection;
mod curl;
mod failure;
mod setup;
pub(super) mod token_file;
mod transport;

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use holdfast_cloud::outbound::read_body;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::http::Body;
pub(super) use connection::{Connection, SourceConnection, variable};
pub(super) use curl::{CURL_SECRET, CurlCommand};
pub(super) use failure::{Refused, Unreachable, one_line};
use transport::Endpoint;

/// A server, and the credentials to present to it.
#[derive(Clone)]
pub(super) struct Client {
    endpoint: Endpoint,
    token: Zeroizing<String>,
    headers: HeaderMap,
    /// Bounds a JSON request, but not a snapshot transfer.
    timeout: Duration,
    follows_redirects: bool,
    /// If set, no request is sent: each fails with its [`CurlCommand`].
    curl: Option<curl::Curl>,
    /// Paths come from the server's lists, so it must not clean their empty and `.` segments.
    pub has_exact_paths: bool,
}

/// A complete response of any status.
pub(super) struct Reply {
    pub status: StatusCode,
    pub bytes: Vec<u8>,
    /// `Null` if the body is empty or not JSON.
    pub json: Value,
}

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
const REPLY_BYTES_MAX: usize = 1 << 30;

impl Client {
    /// A client without a token that ignores the environment's settings.
    pub fn new(address: &str) -> anyhow::Result<Self> {
        Ok(Self {
            endpoint: Endpoint::parse(address)?,
            token: Zeroizing::default(),
            headers: HeaderMap::new(),
            timeout: TIMEOUT_DEFAULT,
            follows_redirects: true,
            curl: None,
            has_exact_paths: false,
        })
    }

    pub fn address(&self) -> String {
        self.endpoint.to_string()
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}{}", self.endpoint, self.endpoint.uri(path))
    }

    /// For a read that decides what the request is, and so is sent despite `-output-curl-string`.
    pub fn preflight(&self) -> Self {
        Self {
            curl: None,
            has_exact_paths: false,
            ..self.clone()
        }
    }

    pub fn token(&self) -> &str {
        &self.token
    }

    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: Zeroizing::new(token.to_owned()),
            ..self.clone()
        }
    }

    /// The same settings for another node of the cluster, whose address a server supplied.
    pub fn at(&self, address: &str) -> anyhow::Result<Self> {
        Ok(Self {
            endpoint: self.endpoint.sibling(address)?,
            ..self.clone()
        })
    }

    /// Adds a header to every request.
    pub fn add_header(&mut self, name: &str, value: &str) -> anyhow::Result<()> {
        let name = HeaderName::try_from(name).context("-header")?;
        let value = HeaderValue::from_bytes(value.as_bytes());
        let value = value.with_context(|| format!("header {name}"))?;
        self.headers.append(name, value);
        Ok(())
    }

    /// Sends a JSON request and returns the body of a successful response.
    /// `path` follows `/v1/` and is already percent-encoded.
    pub async fn call(&self, method: Method, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.accept(path, self.exchange(method, path, body).await?)
    }

    /// Like [`Self::call`], but an error status is not an error. Follows one redirect.
    pub async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<Reply> {
        self.divert_to_curl(&method, path, body)?;
        let bytes = match body {
            Value::Null => Bytes::new(),
            body => Bytes::from(body.to_string()),
        };
        let send = async |endpoint: &Endpoint, uri: &str| {
            let body = Full::new(bytes.clone()).map_err(|never| match never {});
            let mut request =
                self.request(&method, uri, body.boxed_unsync(), bytes.len() as u64)?;
            let content_type = HeaderValue::from_static(match method {
                Method::PATCH => "application/merge-patch+json",
                _ => "application/json",
            });
            request.headers_mut().insert(CONTENT_TYPE, content_type);
            endpoint.send(request).await
        };
        let exchange = async {
            let mut response = send(&self.endpoint, &self.endpoint.uri(path)).await?;
            if let Some(location) = redirect(&response).filter(|_| self.follows_redirects) {
                let (endpoint, uri) = self.endpoint.redirected(location)?;
                response = send(&endpoint, &uri).await?;
            }
            Reply::read(response).await
        };
        let reply = tokio::time::timeout(self.timeout, exchange).await;
        reply.map_err(|_| {
            anyhow!(
                "{} did not respond within {:?} and may still execute the request; \
                 check the server, or raise BAO_CLIENT_TIMEOUT",
                self.endpoint,
                self.timeout
            )
        })?
    }

    /// Streams a request to `sys/storage/raft/<path>` and returns at the response head.
    pub async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Body,
        length: u64,
    ) -> anyhow::Result<Response<Incoming>> {
        let path = format!("sys/storage/raft/{path}");
        self.stream(method, &path, body, length).await
    }

    /// A client that also sends a secret in the header `name`.
    pub fn with_secret(&self, name: &'static str, secret: &str) -> anyhow::Result<Self> {
        let (mut client, mut value) = (self.clone(), HeaderValue::from_bytes(secret.as_bytes())?);
        value.set_sensitive(true);
        client.headers.insert(name, value);
        Ok(client)
    }

    /// Streams a request and returns at the response head.
    pub async fn stream(
        &self,
        method: Method,
        path: &str,
        body: Body,
        length: u64,
    ) -> anyhow::Result<Response<Incoming>> {
        self.divert_to_curl(&method, path, &Value::Null)?;
        let request = self.request(&method, &self.endpoint.uri(path), body, length)?;
        self.endpoint.send(request).await
    }

    /// The `data` of a successful response to [`Self::ask`].
    pub async fn data_of(&self, response: Response<Incoming>) -> anyhow::Result<Value> {
        let mut json = self.accept("", Reply::read(response).await?)?;
        Ok(json["data"].take())
    }

    /// The JSON object of a successful reply (`Null` if it is empty), or else [`Refused`].
    pub fn accept(&self, path: &str, reply: Reply) -> anyhow::Result<Value> {
        if !reply.status.is_success() {
            return Err(Refused::new(self, path, &reply).into());
        }
        ensure!(
            reply.bytes.is_empty() || reply.json.is_object(),
            "{} did not respond with a JSON object; check -address or BAO_ADDR",
            self.endpoint
        );
        Ok(reply.json)
    }

    fn request(
        &self,
        method: &Method,
        uri: &str,
        body: Body,
        length: u64,
    ) -> anyhow::Result<Request<Body>> {
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header("X-Vault-Request", "true")
            .header(CONTENT_LENGTH, length)
            .body(body)?;
        request.headers_mut().extend(self.headers.clone());
        if !self.token.is_empty() {
            let token = HeaderValue::from_bytes(self.token().as_bytes());
            let token = token.context("the token contains invalid characters")?;
            request.headers_mut().insert("x-vault-token", token);
        }
        Ok(request)
    }
}

impl Reply {
    async fn read(response: Response<Incoming>) -> anyhow::Result<Self> {
        if let Some(location) = redirect(&response) {
            anyhow::bail!("the server redirects to {location}; set -address or BAO_ADDR to it");
        }
        let status = response.status();
        let bytes = read_body(response.into_body(), REPLY_BYTES_MAX).await?;
        let json = serde_json::from_slice(&bytes).unwrap_or_default();
        Ok(Self {
            status,
            bytes,
            json,
        })
    }
}

fn redirect(response: &Response<Incoming>) -> Option<&str> {
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    response.status().is_redirection().then_some(location)
}
