//! Length-prefixed binary frames over mutual TLS 1.3, and the encoding of everything but protobuf.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bincode::config::standard;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

pub type Connection = Framed<TlsStream<TcpStream>, LengthDelimitedCodec>;

pub const TLS_FILES: [&str; 3] = ["ca.pem", "certificate.pem", "key.pem"];

static TLS: OnceLock<(TlsConnector, TlsAcceptor)> = OnceLock::new();

/// Reads the files that Holdfast's nodes use too, for all connections of this process.
pub fn load_tls(directory: &Path) -> anyhow::Result<()> {
    let [ca, certificate, key] = TLS_FILES.map(|name| directory.join(name));
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca)?)?;
    let chain = vec![CertificateDer::from_pem_file(certificate)?];
    let (roots, key) = (Arc::new(roots), PrivateKeyDer::from_pem_file(key)?);
    let provider = Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    let client = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain.clone(), key.clone_key())?;
    let mut server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier.build()?)
        .with_single_cert(chain, key)?;
    server.send_tls13_tickets = 0;
    TLS.get_or_init(|| (Arc::new(client).into(), Arc::new(server).into()));
    Ok(())
}

pub async fn connect(address: impl ToSocketAddrs) -> io::Result<Connection> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let name = stream.peer_addr()?.ip().into();
    Ok(framed(TLS.wait().0.connect(name, stream).await?.into()))
}

/// Buffers both directions, so that one system call carries all frames that are ready.
fn framed(mut stream: TlsStream<TcpStream>) -> Connection {
    match &mut stream {
        TlsStream::Client(it) => it.get_mut().1.set_buffer_limit(Some(1 << 20)),
        TlsStream::Server(it) => it.get_mut().1.set_buffer_limit(Some(1 << 20)),
    }
    Framed::with_capacity(stream, LengthDelimitedCodec::new(), 1 << 20)
}

/// Serves each connection in a task. An error closes only that connection.
pub async fn accept<F>(listener: TcpListener, serve: impl Fn(Connection) -> F)
where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    loop {
        let (stream, _) = listener.accept().await.expect("failed to accept a peer");
        stream.set_nodelay(true).expect("failed to set TCP_NODELAY");
        let stream = TLS.wait().1.accept(stream).await.expect("a peer's handshake failed");
        tokio::spawn(serve(framed(stream.into())));
    }
}

pub fn encode(value: &impl Serialize) -> Bytes {
    // An entry fits without a reallocation.
    let mut bytes = Vec::with_capacity(320);
    bincode::serde::encode_into_std_write(value, &mut bytes, standard()).expect("failed to encode");
    bytes.into()
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let decoded = bincode::serde::decode_from_slice(bytes, standard().with_limit::<{ 8 << 20 }>());
    Ok(decoded.map_err(io::Error::other)?.0)
}

pub fn read<T: DeserializeOwned>(mut pipe: impl io::Read) -> io::Result<T> {
    bincode::serde::decode_from_std_read(&mut pipe, standard()).map_err(io::Error::other)
}
