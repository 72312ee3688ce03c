//! TLS towards an HTTP server: an ordinary client, unlike the pinned TLS
//! between peers.

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_formats::text;
use holdfast_tls::{AnyCertificate, Verifier, pem};
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls_native_certs::load_certs_from_paths;
use rustls_pki_types::{CertificateDer, ServerName};

use super::verify::Trusted;
use super::{Pem, Remote, Trust};

/// TLS that cannot be set up for a server.
#[derive(Debug, thiserror::Error)]
pub enum TlsSetupError {
    /// Not PEM, or PEM of something else.
    #[error("parse {what}: {reason}")]
    Pem {
        /// Which text.
        what: &'static str,
        /// Why not.
        reason: String,
    },
    /// No certificate at all in it.
    #[error("{0} contains no certificate")]
    Empty(&'static str),
    /// `SSL_CERT_FILE` names a file that cannot be read.
    #[error("read SSL_CERT_FILE {}", path.display())]
    Roots {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// Neither a DNS name nor an IP address.
    #[error("{0:?} is not a TLS server name")]
    ServerName(String),
    /// The library refuses the certificates or the key.
    #[error("configure TLS")]
    Configuration(#[source] rustls::Error),
}

/// The configuration and the expected name for an `https` server. Blocks on file reads.
pub(super) fn configure(
    remote: &Remote,
) -> Result<(Arc<ClientConfig>, ServerName<'static>), TlsSetupError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier: Arc<dyn ServerCertVerifier> = match &remote.tls.trust {
        Trust::System => Verifier::new(system_roots()?),
        Trust::Authorities(pem) => Verifier::new(authorities(pem)?),
        Trust::Unverified => Verifier::new(AnyCertificate),
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(TlsSetupError::Configuration)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match &remote.tls.identity {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => {
            let chain = certificates(chain.setting, &chain.text)?;
            let what = key.setting;
            let key = pem::private_key(&key.text)
                .map_err(|reason| TlsSetupError::Pem { what, reason })?;
            builder
                .with_client_auth_cert(chain, key)
                .map_err(TlsSetupError::Configuration)?
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = remote
        .tls
        .server_name
        .as_ref()
        .unwrap_or(&remote.origin.host);
    let server_name =
        ServerName::try_from(name.clone()).map_err(|_| TlsSetupError::ServerName(name.clone()))?;
    Ok((Arc::new(config), server_name))
}

/// The built-in public roots and the system trust store.
/// As in Go, `SSL_CERT_FILE` replaces the system's bundle and `SSL_CERT_DIR` its
/// directories. Unreadable entries of a directory are skipped.
fn system_roots() -> Result<Trusted, TlsSetupError> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let system = openssl_probe::probe();
    let mut trusted = match variable("SSL_CERT_FILE").map(PathBuf::from) {
        Some(path) => {
            let pem = text::read(&path).map_err(|source| TlsSetupError::Roots { path, source })?;
            certificates("SSL_CERT_FILE", &pem)?
        }
        None => load_certs_from_paths(system.cert_file.as_deref(), None).certs,
    };
    let directories = variable("SSL_CERT_DIR").map(|list| std::env::split_paths(&list).collect());
    for directory in directories.unwrap_or(system.cert_dir) {
        trusted.extend(load_certs_from_paths(None, Some(&directory)).certs);
    }
    let trusted = Trusted::new(trusted, webpki_roots::TLS_SERVER_ROOTS);
    trusted.ok_or(TlsSetupError::Empty("the system's trust store"))
}

pub(super) fn authorities(pem: &Pem) -> Result<Trusted, TlsSetupError> {
    let named = certificates(pem.setting, &pem.text)?;
    Trusted::new(named, &[]).ok_or(TlsSetupError::Empty(pem.setting))
}

fn certificates(
    what: &'static str,
    text: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsSetupError> {
    let chain = pem::certificates(text).map_err(|reason| TlsSetupError::Pem { what, reason })?;
    if chain.is_empty() {
        return Err(TlsSetupError::Empty(what));
    }
    Ok(chain)
}
