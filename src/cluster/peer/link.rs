//! Mutual TLS between two clusters, on the cluster port under its own ALPN name.
//!
//! Each side pins the other's certificate. These certificates are unrelated to the peer
//! keyring, so a DR secondary cannot speak Raft with its primary.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
pub use holdfast_node::transport::{PeerStream, check_advertised};
use holdfast_tls::{Pinned, Verifier};
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::{PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{StartHandshake, TlsConnector};
use zeroize::Zeroizing;

pub(super) const ALPN: &[u8] = b"holdfast-dr/1";
const NAME: &str = "holdfast-dr";

/// What one side presents and accepts, all in DER.
pub struct Trust {
    pub certificate: Vec<u8>,
    pub private_key: Zeroizing<Vec<u8>>,
    pub pinned: Vec<Vec<u8>>,
}

/// Serves other clusters.
pub trait Acceptor: Send + Sync {
    /// `None` refuses the handshake.
    fn trust(&self) -> BoxFuture<'_, Option<Trust>>;
    /// Serves a client that has proven possession of the pinned `certificate`.
    fn serve(&self, stream: PeerStream, certificate: Vec<u8>) -> BoxFuture<'_, ()>;
}

impl Trust {
    /// A new key and self-signed certificate, with nothing pinned.
    pub fn generate() -> Result<Self, rcgen::Error> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512)?;
        let certificate = rcgen::CertificateParams::new([NAME.to_owned()])?.self_signed(&key)?;
        Ok(Self {
            certificate: certificate.der().to_vec(),
            private_key: Zeroizing::new(key.serialize_der()),
            pinned: Vec::new(),
        })
    }

    /// Connects to `host:port`. If the server rejects the certificate, the first read fails.
    pub async fn dial(&self, address: &str) -> io::Result<PeerStream> {
        let mut config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(self.pins())
            .with_client_auth_cert(vec![self.certificate.clone().into()], self.key())
            .map_err(io::Error::other)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = Resumption::disabled();
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        Ok(TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await?
            .into())
    }

    pub(super) async fn accept(&self, begun: StartHandshake<TcpStream>) -> io::Result<PeerStream> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(self.pins())
            .with_single_cert(vec![self.certificate.clone().into()], self.key())
            .map_err(io::Error::other)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(begun.into_stream(Arc::new(config)).await?.into())
    }

    fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.private_key.to_vec().into())
    }

    fn pins(&self) -> Arc<Verifier<Pinned>> {
        Verifier::for_peers(Pinned(self.pinned.clone()))
    }
}
