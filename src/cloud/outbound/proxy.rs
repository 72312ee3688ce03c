//! `HTTPS_PROXY` and `NO_PROXY`. Plain HTTP is never proxied, so a proxy cannot
//! read a token or an instance metadata response.

use std::io;
use std::net::IpAddr;

use http::Request;
use http::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;

use super::exchange::{Stream, connect, secure, send_verbatim};
use super::{Environment, Origin, Remote};

pub(super) struct Proxy {
    remote: Remote,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// The proxy for `origin`, if any. An invalid `HTTPS_PROXY` is an error, not
    /// a reason to connect directly.
    pub(super) fn select(origin: &Origin, environment: &Environment) -> io::Result<Option<Self>> {
        let url = environment.first(&["HTTPS_PROXY", "https_proxy"], "");
        let is_loopback = origin.host == "localhost"
            || origin.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if url.is_empty() || !origin.secure || is_loopback {
            return Ok(None);
        }
        // Go also accepts `*.domain`, `host:port`, and `*` for IP addresses.
        let port = format!(":{}", origin.port);
        let exempt = environment.first(&["NO_PROXY", "no_proxy"], "");
        let exempt = exempt.split(',').map(|entry| match entry.trim() {
            "*" => origin.host.as_str(),
            entry => entry.trim_end_matches(&port).trim_matches(['*', '[', ']']),
        });
        let exempt = exempt.collect::<Vec<_>>().join(",");
        let uri = origin.to_string().parse().map_err(io::Error::other)?;
        // The value may contain a password.
        let invalid = || io::Error::other("HTTPS_PROXY is not an http or https URL");
        let matcher = Matcher::builder().https(&url).no(exempt).build_strict();
        let Some(proxy) = matcher.map_err(|_| invalid())?.intercept(&uri) else {
            return Ok(None);
        };
        Ok(Some(Self {
            remote: Remote::of(Origin::parse(&proxy.uri().to_string()).ok_or_else(invalid)?),
            authorization: proxy.basic_auth().cloned(),
        }))
    }

    /// Opens a `CONNECT` tunnel to `origin`.
    pub(super) async fn tunnel(self, origin: &Origin) -> io::Result<Box<dyn Stream>> {
        let tunnel = self.open(origin).await;
        tunnel.map_err(|error| io::Error::other(format!("HTTPS_PROXY: {}", super::chain(&*error))))
    }

    async fn open(self, origin: &Origin) -> Result<Box<dyn Stream>, super::BoxError> {
        let tcp = connect(&self.remote.origin).await?;
        let stream = secure(&self.remote, tcp).await?;
        let mut request = Request::connect(origin.authority()).header(HOST, origin.authority());
        if let Some(authorization) = self.authorization {
            request = request.header(PROXY_AUTHORIZATION, authorization);
        }
        let request = request.body(String::new())?;
        let response = send_verbatim(stream, request).await?;
        if !response.status().is_success() {
            return Err(format!("the proxy returned {}", response.status()).into());
        }
        Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(url: &str, proxy: &str, exempt: &str) -> io::Result<bool> {
        let environment = Environment::of(&[("https_proxy", proxy), ("NO_PROXY", exempt)]);
        Proxy::select(&Origin::parse(url).unwrap(), &environment).map(|proxy| proxy.is_some())
    }

    #[test]
    fn only_remote_https_outside_no_proxy_is_proxied() {
        for (url, exempt, expected) in [
            ("https://a.example", "", true),
            ("http://a.example", "", false),
            ("https://localhost", "", false),
            ("https://[::1]", "", false),
            ("https://a.example", "other, example", false),
            ("https://a.example", "*.example", false),
            ("https://a.example", "ample", true),
            ("https://a.example:8200", "a.example:8200", false),
            ("https://a.example", "a.example:8200", true),
            ("https://192.0.2.1", "192.0.2.0/24", false),
            ("https://192.0.2.1", "*", false),
        ] {
            assert_eq!(
                select(url, "proxy:3128", exempt).unwrap(),
                expected,
                "{url} {exempt}"
            );
        }
    }

    #[test]
    fn invalid_proxy_is_an_error_without_its_password() {
        for proxy in ["socks5://u:secret@proxy", "ftp://proxy", "not a URL"] {
            let error = select("https://a.example", proxy, "").unwrap_err();
            assert_eq!(error.to_string(), "HTTPS_PROXY is not an http or https URL");
        }
    }
}
