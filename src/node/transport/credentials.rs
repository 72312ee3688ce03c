//! Mutual TLS 1.3 between peers, with credentials that can be replaced while the node runs.
//!
//! Sessions are never resumed, because a resumed session would outlive a retired key.

use std::io;
use std::path::Path;
use std::sync::Arc;

use holdfast_tls::pem;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::sync::watch;

use super::service::Service;

/// A node's TLS credentials. While empty, they refuse every connection.
#[derive(Debug, Default)]
pub struct Credentials(watch::Sender<Option<Arc<TlsConfigs>>>);

/// What a node presents, and how it verifies its peers.
#[derive(Debug)]
pub struct Certificates {
    pub active: Arc<CertifiedKey>,
    pub server_verifier: Arc<dyn ServerCertVerifier>,
    pub client_verifier: Arc<dyn ClientCertVerifier>,
    /// `None` if each node has its own certificate, which must name the dialed host.
    pub shared: Option<SharedKeys>,
    /// Sent in every pong, so that a leader sees when all peers have followed a rotation.
    pub fingerprint: [u8; 8],
}

/// Keys that all members hold, selected by TLS server name. The transport reconnects when the
/// active key changes, and closes the inbound connections of a key that is no longer listed.
#[derive(Debug)]
pub struct SharedKeys {
    pub active_name: ServerName<'static>,
    pub keys: Vec<(String, Arc<CertifiedKey>)>,
}

/// The rustls configurations for one set of [`Certificates`].
#[derive(Debug)]
pub struct TlsConfigs {
    pub(super) certificates: Arc<Certificates>,
    pub(super) server: Arc<ServerConfig>,
    clients: [Arc<ClientConfig>; 3],
}

impl Credentials {
    /// Reads the CA certificates, this node's certificate chain and its private key.
    ///
    /// The certificate must be valid for clients and servers, and name the host of the node's
    /// cluster address. Any certificate from the CA can act as any member, so use a CA that serves
    /// only this cluster. An error names the file at fault.
    pub fn from_pem_files(ca: &Path, certificate: &Path, key: &Path) -> io::Result<Self> {
        let provider = Arc::new(default_provider());
        let mut roots = RootCertStore::empty();
        for root in read_certificates(ca)? {
            roots.add(root).map_err(|error| invalid(ca, error))?;
        }
        let chain = read_certificates(certificate)?;
        let secret = read(key, pem::private_key)?;
        let active = CertifiedKey::from_der(chain, secret, &provider).map_err(|error| {
            let certificate = certificate.display();
            invalid(key, format!("not usable with {certificate}: {error}"))
        })?;
        let roots = Arc::new(roots);
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone());
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider);
        let configs = TlsConfigs::new(Certificates {
            active: Arc::new(active),
            server_verifier: servers.build().map_err(|error| invalid(ca, error))?,
            client_verifier: clients.build().map_err(|error| invalid(ca, error))?,
            shared: None,
            fingerprint: [0; 8],
        });
        let credentials = Self::default();
        TlsConfigs::install(Some(configs.map_err(io::Error::other)?), &credentials);
        Ok(credentials)
    }

    /// Verifies this node's certificate as a peer would, when it dials `address` and is dialed.
    pub fn verify_own(&self, address: &str) -> io::Result<()> {
        let configs = self.current().ok_or(io::ErrorKind::NotFound)?;
        let (own, name) = (&configs.certificates, configs.server_name(address)?);
        let (leaf, chain) = own.active.cert.split_first().expect("the key matched one");
        let now = rustls_pki_types::UnixTime::now();
        let as_server = (own.server_verifier).verify_server_cert(leaf, chain, &name, &[], now);
        let as_client = own.client_verifier.verify_client_cert(leaf, chain, now);
        as_server.and(as_client).map(drop).map_err(io::Error::other)
    }

    pub(super) fn current(&self) -> Option<Arc<TlsConfigs>> {
        self.0.borrow().clone()
    }

    /// Waits for credentials that meet the condition.
    pub(super) async fn until(&self, condition: impl Fn(&TlsConfigs) -> bool) {
        let mut receiver = self.0.subscribe();
        let met = receiver.wait_for(|it| it.as_deref().is_some_and(&condition));
        assert!(met.await.is_ok(), "`self` keeps the channel open");
    }
}

impl TlsConfigs {
    pub fn new(certificates: Certificates) -> Result<Self, Error> {
        let (certificates, provider) = (Arc::new(certificates), Arc::new(default_provider()));
        let names = |service: Service| service.alpn().iter().map(|name| name.to_vec());
        let own = SingleCertAndKey::from(CertifiedKey::clone(&certificates.active));
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(certificates.server_verifier.clone())
            .with_client_cert_resolver(Arc::new(own));
        client.resumption = Resumption::disabled();
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(certificates.client_verifier.clone())
            .with_cert_resolver(certificates.clone());
        server.alpn_protocols = Service::ALL.into_iter().flat_map(names).collect();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Self {
            certificates,
            server: Arc::new(server),
            clients: Service::ALL.map(|service| {
                client.alpn_protocols = names(service).collect();
                Arc::new(client.clone())
            }),
        })
    }

    /// Replaces what `slot` uses from the next handshake on; `None` empties it. As a method of
    /// [`Credentials`], this would put rustls types in the library's API.
    pub fn install(configs: Option<Self>, slot: &Credentials) {
        slot.0.send_replace(configs.map(Arc::new));
    }

    /// As [`Self::install`], with what `source` holds.
    pub fn adopt(source: &Credentials, slot: &Credentials) {
        slot.0.send_replace(source.current());
    }

    pub(super) fn client(&self, service: Service) -> Arc<ClientConfig> {
        Arc::clone(&self.clients[service as usize])
    }

    /// The TLS server name for dialing `host:port`.
    pub(super) fn server_name(&self, address: &str) -> io::Result<ServerName<'static>> {
        if let Some(shared) = &self.certificates.shared {
            return Ok(shared.active_name.clone());
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)
    }

    /// Whether a rotation has removed the key of a certificate that was accepted earlier.
    pub(super) fn is_retired(&self, certificate: &[u8]) -> bool {
        let shared = self.certificates.shared.as_ref();
        shared.is_some_and(|it| !it.keys.iter().any(|(_, key)| presents(key, certificate)))
    }

    /// Whether a rotation has made another key the active one.
    pub(super) fn is_superseded(&self, certificate: &[u8]) -> bool {
        self.certificates.shared.is_some() && !presents(&self.certificates.active, certificate)
    }
}

/// Prefers the key that the client names, since the client may be one rotation ahead or behind.
impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut keys = self.shared.iter().flat_map(|shared| &shared.keys);
        let named = keys.find(|(name, _)| Some(name.as_str()) == hello.server_name());
        Some(Arc::clone(named.map_or(&self.active, |(_, key)| key)))
    }
}

/// Whether a TLS handshake may have failed because one side rejects the other's certificate.
pub(super) fn is_mismatch(error: &io::Error) -> bool {
    matches!(
        error.get_ref().and_then(|inner| inner.downcast_ref()),
        Some(Error::InvalidCertificate(_) | Error::AlertReceived(_))
    )
}

fn presents(key: &CertifiedKey, certificate: &[u8]) -> bool {
    key.cert.first().is_some_and(|it| **it == *certificate)
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let found = Some(read(path, pem::certificates)?).filter(|all| !all.is_empty());
    found.ok_or_else(|| invalid(path, "no certificate in PEM format"))
}

fn read<T>(path: &Path, parse: fn(&str) -> Result<T, String>) -> io::Result<T> {
    let text = holdfast_formats::text::read(path);
    let text = text.map_err(|error| io::Error::new(error.kind(), invalid(path, error)))?;
    parse(&text).map_err(|reason| invalid(path, reason))
}

fn invalid(path: &Path, reason: impl std::fmt::Display) -> io::Error {
    let message = format!("failed to load {}: {reason}", path.display());
    io::Error::new(io::ErrorKind::InvalidData, message)
}
