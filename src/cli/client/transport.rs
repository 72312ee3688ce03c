//! Connects to a server over TCP, TLS or a Unix socket and sends one request.

use std::fmt;

use anyhow::{Context, ensure};
use holdfast_cloud::outbound::{Origin, Tls, dial, send_over};
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use tokio::net::UnixStream;

use super::Unreachable;
use crate::http::Body;

/// Where a server is and how to verify it.
#[derive(Clone)]
pub(super) struct Endpoint {
    origin: Origin,
    pub tls: Tls,
    /// The path of the address, for a server behind a reverse proxy.
    prefix: String,
    /// If set, it replaces `origin` as the destination.
    pub socket: Option<String>,
}

impl Endpoint {
    pub fn parse(address: &str) -> anyhow::Result<Self> {
        let socket = address.strip_prefix("unix://");
        let url = socket.map_or(address.trim(), |_| "http://localhost");
        // The address is not quoted because it may contain a password.
        let origin = Origin::parse(url).context(
            "invalid server address; set -address or BAO_ADDR to a URL such as https://host:8200",
        )?;
        let uri: Uri = url.parse()?;
        let prefix = uri.path().trim_end_matches('/').trim_end_matches("/v1");
        Ok(Self {
            origin,
            tls: Tls::default(),
            prefix: prefix.to_owned(),
            socket: socket.map(str::to_owned),
        })
    }

    pub fn uri(&self, path: &str) -> String {
        format!("{}/v1/{path}", self.prefix)
    }

    /// The endpoint and URI that a `Location` header names.
    pub fn redirected(&self, location: &str) -> anyhow::Result<(Self, String)> {
        let mut next = self.clone();
        if !location.starts_with('/') {
            next.origin = Origin::parse(location).context("the server sent an invalid redirect")?;
            next.socket = None;
            ensure!(
                next.origin.secure || !self.origin.secure,
                "refusing the redirect from {self} to {next}, which has no TLS; \
                 correct that node's api_addr"
            );
        }
        let uri: Uri = location.parse()?;
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        Ok((next, path.to_owned()))
    }

    /// Another server with the same TLS settings.
    pub fn sibling(&self, address: &str) -> anyhow::Result<Self> {
        let mut next = Self::parse(address)?;
        next.tls = self.tls.clone();
        ensure!(
            next.socket.is_none() && (next.origin.secure || !self.origin.secure),
            "{self} names the node {next}, which has no TLS; correct that node's api_addr"
        );
        Ok(next)
    }

    /// Returns at the response head.
    pub async fn send(&self, request: Request<Body>) -> anyhow::Result<Response<Incoming>> {
        let remote = self.tls.clone().at(self.origin.clone());
        let stream = match &self.socket {
            None => dial(&remote).await.map_err(Unreachable)?,
            Some(path) => Box::new(UnixStream::connect(path).await.map_err(|error| {
                anyhow::anyhow!("connect to {self}: {error}; check -address or BAO_ADDR")
            })?),
        };
        let response = send_over(stream, &self.origin, request).await;
        Ok(response.map_err(Unreachable)?)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.socket {
            Some(path) => write!(f, "unix://{path}"),
            None => write!(f, "{}", self.origin),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_keeps_tls() {
        let endpoint = Endpoint::parse("https://a:8200/proxy/").unwrap();
        assert_eq!(endpoint.uri("x"), "/proxy/v1/x");
        let follow = |location| {
            let next = endpoint.redirected(location).ok();
            next.map(|(endpoint, uri)| format!("{endpoint}{uri}"))
        };
        assert_eq!(follow("/v1/x?y=1").unwrap(), "https://a:8200/v1/x?y=1");
        assert_eq!(follow("https://b:1/v1/x").unwrap(), "https://b:1/v1/x");
        assert_eq!(follow("http://b:1/v1/x"), None);
    }
}
