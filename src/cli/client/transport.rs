//! Connects to a server over TCP, TLS or a Unix socket and sends one request.

use std::fmt;
use std::sync::Arc;

use anyhow::{Context, ensure};
use http::header::{HOST, USER_AGENT};
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use super::Unreachable;
use crate::discovery::{ClientError, JoinStanza, JoinTarget, Origin, Stream, dial};
use crate::http::Body;

/// Where a server is and how to verify it.
#[derive(Clone)]
pub(super) struct Endpoint {
    origin: Origin,
    /// The path of the address, for a server behind a reverse proxy.
    prefix: String,
    /// If set, it replaces `origin` as the destination.
    socket: Option<String>,
    /// Only the name and the PEM texts are used.
    pub tls: JoinStanza,
    pub skips_verification: bool,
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
            prefix: prefix.to_owned(),
            socket: socket.map(str::to_owned),
            tls: JoinStanza::default(),
            skips_verification: false,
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

    /// Returns at the response head.
    pub async fn send(&self, mut request: Request<Body>) -> anyhow::Result<Response<Incoming>> {
        let agent = HeaderValue::from_static(concat!("holdfast/", env!("CARGO_PKG_VERSION")));
        let host = HeaderValue::try_from(self.origin.host_header())?;
        request.headers_mut().entry(HOST).or_insert(host);
        request.headers_mut().entry(USER_AGENT).or_insert(agent);
        let stream = TokioIo::new(self.connect().await?);
        let exchange = async {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
            tokio::spawn(connection);
            sender.send_request(request).await
        };
        let origin = self.origin.clone();
        let failed = |source| Unreachable(ClientError::Http { origin, source });
        Ok(exchange.await.map_err(failed)?)
    }

    async fn connect(&self) -> anyhow::Result<Box<dyn Stream>> {
        if let Some(path) = &self.socket {
            let stream = tokio::net::UnixStream::connect(path).await;
            return Ok(Box::new(stream.map_err(|error| {
                anyhow::anyhow!("connect to {self}: {error}; check -address or BAO_ADDR")
            })?));
        }
        if self.skips_verification && self.origin.secure {
            return self.connect_unverified().await;
        }
        let target = JoinTarget::new(&JoinStanza {
            leader_api_addr: self.origin.to_string(),
            ..self.tls.clone()
        })?;
        Ok(dial(&target).await.map_err(Unreachable)?)
    }

    /// Kept out of the shared dialer so that no server setting can turn verification off.
    async fn connect_unverified(&self) -> anyhow::Result<Box<dyn Stream>> {
        let provider = Arc::new(crypto::aws_lc_rs::default_provider());
        let verifier = AnyCertificate(provider.signature_verification_algorithms);
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match self.tls.leader_client_cert.as_bytes() {
            [] => builder.with_no_client_auth(),
            pem => {
                let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>();
                let key = PrivateKeyDer::from_pem_slice(self.tls.leader_client_key.as_bytes());
                builder.with_client_auth_cert(
                    chain
                        .ok()
                        .context("-client-cert is not a PEM certificate")?,
                    key.ok().context("-client-key is not a PEM private key")?,
                )?
            }
        };
        let name = ServerName::try_from(match self.tls.leader_tls_servername.as_str() {
            "" => self.origin.host.clone(),
            name => name.to_owned(),
        })?;
        let origin = self.origin.clone();
        let plain = JoinTarget::of(Origin {
            secure: false,
            ..origin.clone()
        });
        let tcp = dial(&plain).await.map_err(|error| match error {
            ClientError::Connect { source, .. } => {
                let origin = origin.clone();
                Unreachable(ClientError::Connect { origin, source })
            }
            other => Unreachable(other),
        })?;
        let handshake = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp);
        let failed = |source| Unreachable(ClientError::Tls { origin, source });
        Ok(Box::new(handshake.await.map_err(failed)?))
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

/// The verifier of `-tls-skip-verify`. It still checks the handshake's signatures.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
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
