//! One attempt to validate a challenge (RFC 8555, section 8, and RFC 8737).
//!
//! A client without credentials chooses where this connects. So it uses only ports 80 and 443, and
//! no problem quotes anything that a server has sent, including the target of a redirect.

use std::sync::Arc;
use std::time::Duration;

use holdfast_cloud::outbound::{Origin, Stream, dns, read_body, send_over};
use holdfast_tls::{OptionalCertificate, Verifier};
use http::header::{ACCEPT, CONNECTION, LOCATION};
use http_body_util::Empty;
use rustls_pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use url::Url;
use x509_cert::der::Encode as _;
use x509_cert::der::asn1::OctetString;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::spki::ObjectIdentifier;

use super::network::Network;
use super::problem::{Kind, Problem};
use super::to_base64url;
use crate::crypto::Hash;
use crate::crypto::x509::Certificate;
use crate::logical::Permit;

const TIMEOUT: Duration = Duration::from_secs(10);
const REDIRECTS_MAX: usize = 10;
const URL_BYTES_MAX: usize = 2000;
const BODY_BYTES_MAX: usize = 512;
const ALPN: &[u8] = b"acme-tls/1";
const ACME_IDENTIFIER: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.31");

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Method {
    #[serde(rename = "http-01")]
    Http,
    #[serde(rename = "dns-01")]
    Dns,
    #[serde(rename = "tls-alpn-01")]
    TlsAlpn,
}

impl Method {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http => "http-01",
            Self::Dns => "dns-01",
            Self::TlsAlpn => "tls-alpn-01",
        }
    }
}

pub(super) struct Probe {
    pub(super) method: Method,
    /// A name or an address.
    pub(super) host: String,
    pub(super) token: String,
    pub(super) thumbprint: String,
}

impl Probe {
    pub(super) async fn run(&self, _: Permit, network: &Network) -> Result<(), Problem> {
        let attempt = async {
            match self.method {
                Method::Http => self.http(network).await,
                Method::Dns => self.dns(network).await,
                Method::TlsAlpn => self.tls_alpn(network).await,
            }
        };
        let result = tokio::time::timeout(TIMEOUT, attempt).await;
        result.map_err(|_| Kind::Connection.problem(format!("no response within {TIMEOUT:?}")))?
    }

    fn key_authorization(&self) -> String {
        format!("{}.{}", self.token, self.thumbprint)
    }

    fn digest(&self) -> Vec<u8> {
        Hash::Sha256.digest(self.key_authorization().as_bytes())
    }

    async fn dns(&self, network: &Network) -> Result<(), Problem> {
        let servers = network
            .resolver
            .map_or_else(dns::configured_servers, |it| vec![it]);
        let name = format!("_acme-challenge.{}", self.host);
        let found = dns::texts(&servers, &name).await;
        let found = found
            .map_err(|error| Kind::Dns.problem(format!("failed to look up {name}: {error}")))?;
        match found.contains(&to_base64url(self.digest())) {
            true => Ok(()),
            false => Err(Kind::IncorrectResponse
                .problem(format!("no TXT record of {name} has the expected value"))),
        }
    }

    async fn http(&self, network: &Network) -> Result<(), Problem> {
        let incorrect = |text: &str| Kind::IncorrectResponse.problem(text);
        let origin = Origin {
            secure: false,
            host: self.host.clone(),
            port: 80,
        };
        let first = Url::parse(&format!(
            "{origin}/.well-known/acme-challenge/{}",
            self.token
        ));
        let mut url =
            first.map_err(|_| Kind::Malformed.problem("the identifier is not valid in a URL"))?;
        for _ in 0..=REDIRECTS_MAX {
            let origin = origin_of(&url)?;
            let tcp = network.connect(&origin).await?;
            let stream: Box<dyn Stream> = match origin.secure {
                true => Box::new(handshake(tcp, &origin.host, b"http/1.1").await?),
                false => Box::new(tcp),
            };
            let request =
                http::Request::get(&url[url::Position::BeforePath..url::Position::AfterQuery])
                    .header(ACCEPT, "*/*")
                    .header(CONNECTION, "close")
                    .body(Empty::<bytes::Bytes>::new())
                    .map_err(|_| incorrect("a redirect has an invalid target"))?;
            let response = send_over(stream, &origin, request).await;
            let response = response
                .map_err(|_| Kind::Connection.problem("the server sent no valid HTTP response"))?;
            match response.status().as_u16() {
                200..=299 => {
                    let body = read_body(response.into_body(), BODY_BYTES_MAX)
                        .await
                        .unwrap_or_default();
                    return match body.trim_ascii() == self.key_authorization().as_bytes() {
                        true => Ok(()),
                        false => Err(incorrect("the response is not the key authorization")),
                    };
                }
                301..=303 | 307 | 308 => {
                    let target = response.headers().get(LOCATION);
                    let target = target.and_then(|it| url.join(it.to_str().ok()?).ok());
                    url = target.ok_or_else(|| incorrect("a redirect has an invalid target"))?;
                }
                status => {
                    return Err(incorrect(&format!(
                        "the server responded with the status {status}"
                    )));
                }
            }
        }
        Err(incorrect(&format!(
            "the server redirected more than {REDIRECTS_MAX} times"
        )))
    }

    async fn tls_alpn(&self, network: &Network) -> Result<(), Problem> {
        let origin = Origin {
            secure: true,
            host: self.host.clone(),
            port: 443,
        };
        let stream = handshake(network.connect(&origin).await?, &self.host, ALPN).await?;
        let session = stream.get_ref().1;
        if session.alpn_protocol() != Some(ALPN) {
            return Err(Kind::Tls.problem("the server did not select the protocol acme-tls/1"));
        }
        let presented = session.peer_certificates().unwrap_or_default().first();
        match presented.is_some_and(|der| self.is_proved_by(der)) {
            true => Ok(()),
            false => Err(Kind::IncorrectResponse.problem(
                "the certificate lacks the critical acmeIdentifier, or does not have exactly this name",
            )),
        }
    }

    pub(super) fn is_proved_by(&self, der: &[u8]) -> bool {
        let Ok(certificate) = Certificate::from_der(der) else {
            return false;
        };
        let names = certificate
            .extension::<SubjectAltName>()
            .unwrap_or_default()
            .0;
        let has_name = matches!(&names[..], [GeneralName::DnsName(name)] if name.as_str().eq_ignore_ascii_case(&self.host));
        let expected = OctetString::new(self.digest()).and_then(|it| it.to_der());
        let extensions = certificate.tbs.extensions.iter().flatten();
        let proofs = Vec::from_iter(extensions.filter(|it| it.extn_id == ACME_IDENTIFIER));
        has_name
            && matches!((&proofs[..], expected), ([proof], Ok(value)) if proof.critical && proof.extn_value.as_bytes() == value)
    }
}

pub(super) fn origin_of(url: &Url) -> Result<Origin, Problem> {
    let origin = Some(url.as_str()).filter(|it| it.len() <= URL_BYTES_MAX);
    let origin = origin.and_then(|_| Origin::parse(&url[..url::Position::AfterPort]));
    origin
        .filter(|it| [80, 443].contains(&it.port))
        .ok_or_else(|| {
            Kind::IncorrectResponse.problem(
                "a redirect must lead to HTTP or HTTPS on port 80 or 443, without a user name",
            )
        })
}

/// It accepts any certificate: the host has none that is trusted yet, and the proof is in the content.
async fn handshake(
    tcp: TcpStream,
    host: &str,
    protocol: &[u8],
) -> Result<TlsStream<TcpStream>, Problem> {
    let failed = || Kind::Tls.problem("the TLS handshake failed");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|_| failed())?
        .dangerous()
        .with_custom_certificate_verifier(Verifier::new(OptionalCertificate))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    let name = ServerName::try_from(host.to_owned()).map_err(|_| failed())?;
    let stream = TlsConnector::from(Arc::new(config))
        .connect(name, tcp)
        .await;
    stream.map_err(|_| failed())
}
