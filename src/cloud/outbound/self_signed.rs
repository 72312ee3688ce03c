//! Verifies a server's certificate: by an authority, or by being, byte for
//! byte, a certificate that the operator named as one.
//!
//! `openssl req -x509` marks what it makes as an authority, and such
//! certificates are in wide use on API ports. Verification by path refuses
//! them as a server's own, although the operator trusts exactly this one. Its
//! validity period is not looked at: it was named, not issued.

use std::sync::Arc;

use holdfast_tls::{Policy, Presented};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::{Error, RootCertStore};
use rustls_pki_types::CertificateDer;

use super::tls::TlsSetupError;

/// Path verification first, then equality with a named certificate.
#[derive(Debug)]
pub(super) struct NamedOrIssued {
    issued: Arc<WebPkiServerVerifier>,
    named: Vec<CertificateDer<'static>>,
}

impl NamedOrIssued {
    /// Trusts what the authorities in `named` issued, and these themselves.
    pub(super) fn new(
        named: Vec<CertificateDer<'static>>,
        roots: RootCertStore,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, TlsSetupError> {
        let issued = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| TlsSetupError::Configuration(Error::General(error.to_string())))?;
        Ok(Self { issued, named })
    }
}

impl Policy for NamedOrIssued {
    fn check(&self, presented: &Presented<'_>) -> Result<(), Error> {
        let Presented {
            certificate,
            intermediates,
            name,
            now,
        } = *presented;
        match (self.issued).verify_server_cert(certificate, intermediates, name, &[], now) {
            Err(_) if self.named.iter().any(|named| named == certificate) => {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
            }
            verdict => verdict.map(drop),
        }
    }
}
