//! What rustls does not do with certificates: X.509 v1, which
//! `openssl x509 -req` issues when it is given no extensions.

use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, Error};
use x509_parser::asn1_rs::Any;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};
use x509_parser::public_key::PublicKey;

use crate::{Signed, algorithms};

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// A certificate of any version.
pub fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

/// `None` for any other version.
pub fn version_1(der: &[u8]) -> Option<X509Certificate<'_>> {
    let parsed = parse(der).ok()?;
    (parsed.version() == X509Version::V1 && parsed.extensions().is_empty()).then_some(parsed)
}

/// Whether the key of `signer` signed `message` with one of `algorithms`.
fn has_signed(
    signer: &X509Certificate<'_>,
    message: &[u8],
    signature: &[u8],
    algorithms: Algorithms,
) -> bool {
    let info = signer.public_key();
    let Ok((_, key_type)) = Any::from_der(info.raw).and_then(|(_, info)| Any::from_der(info.data))
    else {
        return false;
    };
    let key = &info.subject_public_key.data;
    algorithms.iter().any(|algorithm| {
        algorithm.public_key_alg_id().as_ref() == key_type.data
            && algorithm.verify_signature(key, message, signature).is_ok()
    })
}

/// Checks that `leaf` is current and directly issued by one of `roots`. A root with
/// name constraints does not qualify, because they are not evaluated here.
pub fn verify_issuer(
    leaf: &X509Certificate<'_>,
    roots: &[CertificateDer<'_>],
    algorithms: Algorithms,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < leaf.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if leaf.validity().not_after.timestamp() < now {
        return Err(CertificateError::Expired);
    }
    let (signed, signature) = (leaf.tbs_certificate.as_ref(), &leaf.signature_value.data);
    let is_issued = roots
        .iter()
        .filter_map(|root| parse(root).ok())
        .any(|root| {
            (root.is_ca() || root.version() == X509Version::V1)
                && matches!(root.name_constraints(), Ok(None))
                && root.subject().as_raw() == leaf.issuer().as_raw()
                && has_signed(&root, signed, signature, algorithms)
        });
    is_issued
        .then_some(())
        .ok_or(CertificateError::UnknownIssuer)
}

/// Implements [`Policy::check_legacy_signature`](crate::Policy::check_legacy_signature).
pub fn check_signature(signed: &Signed<'_>) -> Option<Result<(), Error>> {
    Some(check_with_key_of(&version_1(signed.certificate)?, signed))
}

/// Whether a handshake can prove that a client holds this certificate's key.
pub fn has_verifiable_key(der: &[u8]) -> bool {
    const CURVES: [&str; 3] = ["1.2.840.10045.3.1.7", "1.3.132.0.34", "1.3.132.0.35"];
    let Ok(certificate) = parse(der) else {
        return false;
    };
    let info = certificate.public_key();
    let curve = info
        .algorithm
        .parameters
        .as_ref()
        .and_then(|it| it.as_oid().ok());
    match info.parsed() {
        Ok(PublicKey::RSA(key)) => (2048..=8192).contains(&key.key_size()),
        Ok(PublicKey::EC(_)) => curve.is_some_and(|it| CURVES.contains(&&*it.to_id_string())),
        _ => info.algorithm.algorithm == OID_SIG_ED25519,
    }
}

/// Verifies a handshake signature, whatever the certificate's version and extensions.
pub(crate) fn check_with_key_of(
    leaf: &X509Certificate<'_>,
    signed: &Signed<'_>,
) -> Result<(), Error> {
    let (message, signature) = (signed.message, signed.signature);
    if signed.is_tls13 {
        let key = leaf.public_key().raw.into();
        let verified = verify_tls13_signature_with_raw_key(message, &key, signature, &algorithms());
        return verified.map(drop);
    }
    let is_valid = algorithms().mapping.iter().any(|(scheme, algorithms)| {
        *scheme == signature.scheme && has_signed(leaf, message, signature.signature(), algorithms)
    });
    is_valid
        .then_some(())
        .ok_or(CertificateError::BadSignature.into())
}
