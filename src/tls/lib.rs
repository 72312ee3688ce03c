//! Custom certificate verifiers for rustls. A [`Policy`] decides which certificates to accept,
//! and [`Verifier`] checks that the other side holds the certificate's private key.

pub mod client_auth;
#[cfg(feature = "legacy")]
pub mod legacy;
pub mod pem;

use std::fmt::Debug;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

/// What a server presented, with the name that the client expects.
#[allow(missing_docs)]
pub struct Presented<'a> {
    pub certificate: &'a CertificateDer<'a>,
    pub intermediates: &'a [CertificateDer<'a>],
    pub name: &'a ServerName<'a>,
    pub now: UnixTime,
}

/// Decides which certificates to accept.
pub trait Policy: Debug + Send + Sync {
    /// Fails unless the certificate is acceptable.
    fn check(&self, presented: &Presented<'_>) -> Result<(), Error>;

    /// Verifies the handshake signature of a certificate that rustls cannot parse.
    /// `None` leaves the signature to rustls.
    fn check_legacy_signature(&self, _: &Signed<'_>) -> Option<Result<(), Error>> {
        None
    }
}

/// A handshake signature.
#[allow(missing_docs)]
pub struct Signed<'a> {
    pub is_tls13: bool,
    pub message: &'a [u8],
    pub certificate: &'a CertificateDer<'a>,
    pub signature: &'a DigitallySignedStruct,
}

/// Accepts every certificate, and so authenticates nobody.
#[derive(Debug)]
pub struct AnyCertificate;

impl Policy for AnyCertificate {
    fn check(&self, _: &Presented<'_>) -> Result<(), Error> {
        Ok(())
    }
}

/// For clients: accepts every certificate, and none. A client may have one configured for another
/// purpose, so a key that cannot be verified does not fail the handshake. Use a certificate only
/// if it [`legacy::has_verifiable_key`].
#[cfg(feature = "legacy")]
#[derive(Debug)]
pub struct OptionalCertificate;

#[cfg(feature = "legacy")]
impl Policy for OptionalCertificate {
    fn check(&self, _: &Presented<'_>) -> Result<(), Error> {
        Ok(())
    }

    fn check_legacy_signature(&self, signed: &Signed<'_>) -> Option<Result<(), Error>> {
        let check = || legacy::check_with_key_of(&legacy::parse(signed.certificate)?, signed);
        Some(if legacy::has_verifiable_key(signed.certificate) {
            check()
        } else {
            Ok(())
        })
    }
}

/// Accepts exactly these DER certificates, whatever their names and validity periods.
#[derive(Debug)]
pub struct Pinned(pub Vec<Vec<u8>>);

impl Pinned {
    /// Fails unless the certificate is pinned.
    pub fn find(&self, certificate: &[u8]) -> Result<(), Error> {
        match self.0.iter().any(|pinned| pinned == certificate) {
            true => Ok(()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }
}

impl Policy for Pinned {
    fn check(&self, presented: &Presented<'_>) -> Result<(), Error> {
        self.find(presented.certificate)
    }
}

/// Verifies servers under a policy. With [`Pinned`] or `OptionalCertificate` it also verifies clients.
#[derive(Debug)]
pub struct Verifier<P> {
    /// Decides on certificates.
    pub policy: P,
    is_for_peers: bool,
}

impl<P: Policy> Verifier<P> {
    /// Supports TLS 1.2 and 1.3, and all signature schemes.
    pub fn new(policy: P) -> Arc<Self> {
        Arc::new(Self {
            policy,
            is_for_peers: false,
        })
    }

    /// For the cluster port: requires TLS 1.3 and offers only ECDSA with P-521.
    pub fn for_peers(policy: P) -> Arc<Self> {
        Arc::new(Self {
            policy,
            is_for_peers: true,
        })
    }

    fn verify(
        &self,
        is_tls13: bool,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.is_for_peers && !is_tls13 {
            return Err(Error::General("peer connections require TLS 1.3".into()));
        }
        let signed = Signed {
            is_tls13,
            message,
            certificate,
            signature,
        };
        match self.policy.check_legacy_signature(&signed) {
            Some(verdict) => verdict.map(|()| HandshakeSignatureValid::assertion()),
            None if is_tls13 => {
                crypto::verify_tls13_signature(message, certificate, signature, &algorithms())
            }
            None => crypto::verify_tls12_signature(message, certificate, signature, &algorithms()),
        }
    }
}

/// The signature algorithms of the crypto provider that all of Holdfast uses.
pub fn algorithms() -> WebPkiSupportedAlgorithms {
    crypto::aws_lc_rs::default_provider().signature_verification_algorithms
}

/// The methods that rustls' two verifier traits have in common.
macro_rules! signature_methods {
    () => {
        signature_methods!(verify_tls12_signature, false);
        signature_methods!(verify_tls13_signature, true);

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            match self.is_for_peers {
                true => vec![SignatureScheme::ECDSA_NISTP521_SHA512],
                false => algorithms().supported_schemes(),
            }
        }
    };
    ($name:ident, $is_tls13:literal) => {
        fn $name(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verify($is_tls13, message, certificate, signature)
        }
    };
}

impl<P: Policy> ServerCertVerifier for Verifier<P> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.policy.check(&Presented {
            certificate,
            intermediates,
            name,
            now,
        })?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for Verifier<Pinned> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.policy.find(certificate)?;
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(feature = "legacy")]
impl ClientCertVerifier for Verifier<OptionalCertificate> {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(test)]
mod tests;
