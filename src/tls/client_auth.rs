//! Verifies client certificates as Go does: `anyExtendedKeyUsage` includes client authentication.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter};

use crate::algorithms;

const CLIENT_AUTH: KeyPurposeId<'_> = KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 2]);
const ANY: KeyPurposeId<'_> = KeyPurposeId::new(&[0x55, 0x1d, 0x25, 0]);

/// The extended key usage that each link of a client's chain needs, if it states any.
pub struct ClientUsage;

impl ExtendedKeyUsageValidator for ClientUsage {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let purposes = purposes.collect::<Result<Vec<_>, _>>()?;
        match purposes.is_empty() || purposes.iter().any(|it| [CLIENT_AUTH, ANY].contains(it)) {
            true => Ok(()),
            false => Err(webpki::Error::RequiredEkuNotFoundContext(
                webpki::RequiredEkuNotFoundContext {
                    required: webpki::KeyUsage::client_auth(),
                    present: purposes.iter().map(KeyPurposeId::to_decoded_oid).collect(),
                },
            )),
        }
    }
}

/// Accepts what `strict` accepts, and also the chains to `roots` that satisfy [`ClientUsage`].
#[derive(Debug)]
pub struct AnyUsageVerifier {
    /// rustls' verifier for `roots`, without revocation lists.
    pub strict: Arc<dyn ClientCertVerifier>,
    /// The trusted authorities.
    pub roots: Arc<RootCertStore>,
}

impl ClientCertVerifier for AnyUsageVerifier {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verify = |leaf: EndEntityCert<'_>| {
            let (all, roots) = (algorithms().all, &self.roots.roots);
            let path =
                leaf.verify_for_usage(all, roots, intermediates, now, ClientUsage, None, None);
            path.map(|_| ClientCertVerified::assertion())
        };
        // The first error is the one that has a TLS alert.
        (self
            .strict
            .verify_client_cert(certificate, intermediates, now))
        .or_else(|error| {
            EndEntityCert::try_from(certificate)
                .and_then(verify)
                .or(Err(error))
        })
    }

    fn client_auth_mandatory(&self) -> bool {
        self.strict.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.strict.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.strict
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.strict
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.strict.supported_verify_schemes()
    }
}
