//! TLS towards an HTTP server: an ordinary client, unlike the pinned TLS
//! between peers.

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_tls::{AnyCertificate, Verifier};
use rustls::client::danger::ServerCertVerifier;
use rustls::{ClientConfig, RootCertStore};
use rustls_native_certs::load_certs_from_paths;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use super::self_signed::NamedOrIssued;
use super::{Remote, Trust, read_bounded};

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
    let mut roots = RootCertStore::empty();
    let named = match &remote.tls.trust {
        Trust::System => Some(add_system_roots(&mut roots)?),
        Trust::Authorities(pem) => Some(add(&mut roots, pem.setting, &pem.text)?),
        Trust::Unverified => None,
    };
    let verifier: Arc<dyn ServerCertVerifier> = match named {
        Some(named) => Verifier::new(NamedOrIssued::new(named, roots, Arc::clone(&provider))?),
        None => Verifier::new(AnyCertificate),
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
            let key = PrivateKeyDer::from_pem_slice(key.text.as_bytes()).map_err(|_| {
                // The library's word might quote the key.
                TlsSetupError::Pem {
                    what: key.setting,
                    reason: "not a private key".to_owned(),
                }
            })?;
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

/// Adds the built-in public roots and the system trust store; returns the latter.
/// As in Go, `SSL_CERT_FILE` replaces the system's bundle and `SSL_CERT_DIR` its
/// directories. Unreadable entries of a directory are skipped.
fn add_system_roots(
    roots: &mut RootCertStore,
) -> Result<Vec<CertificateDer<'static>>, TlsSetupError> {
    roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let system = openssl_probe::probe();
    let mut trusted = match variable("SSL_CERT_FILE").map(PathBuf::from) {
        Some(path) => {
            let pem =
                read_bounded(&path).map_err(|source| TlsSetupError::Roots { path, source })?;
            certificates("SSL_CERT_FILE", &pem)?
        }
        None => load_certs_from_paths(system.cert_file.as_deref(), None).certs,
    };
    let directories = variable("SSL_CERT_DIR").map(|list| std::env::split_paths(&list).collect());
    for directory in directories.unwrap_or(system.cert_dir) {
        trusted.extend(load_certs_from_paths(None, Some(&directory)).certs);
    }
    roots.add_parsable_certificates(trusted.iter().cloned());
    Ok(trusted)
}

/// Adds the certificates of a PEM text; returns them.
fn add(
    roots: &mut RootCertStore,
    what: &'static str,
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsSetupError> {
    let named = certificates(what, pem)?;
    let (added, _ignored) = roots.add_parsable_certificates(named.iter().cloned());
    if added == 0 {
        return Err(TlsSetupError::Empty(what));
    }
    Ok(named)
}

fn certificates(
    what: &'static str,
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsSetupError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let chain = parsed.map_err(|error| TlsSetupError::Pem {
        what,
        reason: error.to_string(),
    })?;
    if chain.is_empty() {
        return Err(TlsSetupError::Empty(what));
    }
    Ok(chain)
}
