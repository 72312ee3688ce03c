//! What rustls does not do with certificates: X.509 v1, which
//! `openssl x509 -req` issues when it is given no extensions.

use rustls::{CertificateError, Error};
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

pub(super) fn version_1(der: &[u8]) -> Option<X509Certificate<'_>> {
    let parsed = parse(der).ok()?;
    (parsed.version() == X509Version::V1 && parsed.extensions().is_empty()).then_some(parsed)
}

/// Whether the key of `signer` signed `message` with one of `algorithms`.
pub(super) fn has_signed(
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
pub(super) fn verify_issuer(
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
