//! Verifies a server's certificate as Go does, where webpki alone would decide otherwise.
//!
//! | Case | Result |
//! |---|---|
//! | the certificate is itself among the trusted ones | accepted |
//! | it is marked as a CA, as `openssl req -x509` does | accepted |
//! | its wildcard is followed by one label, as in `*.vault-internal` | accepted |
//! | the trusted certificate has expired, or issued it without being a CA | refused |

use holdfast_tls::{Policy, Presented, algorithms};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate, X509Version};

/// The certificates that a client trusts for one handshake.
#[derive(Debug)]
pub(super) struct Trusted {
    certificates: Vec<CertificateDer<'static>>,
    current: RootCertStore,
    outdated: RootCertStore,
}

impl Trusted {
    /// `None` if nothing in `certificates` or `built_in` can be trusted at any time.
    pub(super) fn new(
        certificates: Vec<CertificateDer<'static>>,
        built_in: &[TrustAnchor<'static>],
    ) -> Option<Self> {
        let mut current = RootCertStore::from_iter(built_in.iter().cloned());
        let mut outdated = RootCertStore::empty();
        let mut is_usable = !built_in.is_empty();
        for (der, parsed) in certificates
            .iter()
            .filter_map(|der| Some((der, parse(der)?)))
        {
            is_usable = true;
            let store = match parsed.validity().is_valid() {
                true => &mut current,
                false => &mut outdated,
            };
            if parsed.is_ca() || parsed.version() == X509Version::V1 {
                store.add_parsable_certificates([der.clone()]);
            }
        }
        is_usable.then_some(Self {
            certificates,
            current,
            outdated,
        })
    }
}

impl Policy for Trusted {
    fn check(&self, presented: &Presented<'_>) -> Result<(), Error> {
        let certificate = presented.certificate;
        if self.certificates.iter().any(|known| known == certificate) {
            check_period(certificate, presented.now)?;
        } else if let Err(error) = check_path(presented, &self.current) {
            let outdated = "the trusted CA certificate has expired or is not valid yet";
            return Err(match check_path(presented, &self.outdated) {
                Ok(()) => Error::General(outdated.to_owned()),
                Err(_) => error,
            });
        }
        match verify_server_name(&ParsedCertificate::try_from(certificate)?, presented.name) {
            Err(_) if has_wildcard_for(certificate, presented.name) == Some(true) => Ok(()),
            verdict => verdict,
        }
    }
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(X509Certificate::from_der(der).ok()?.1)
}

fn check_period(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let certificate = parse(certificate).ok_or(CertificateError::BadEncoding)?;
    let period = certificate.validity();
    match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
        now if now < period.not_before.timestamp() => Err(CertificateError::NotValidYet),
        now if period.not_after.timestamp() < now => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

fn has_wildcard_for(certificate: &[u8], name: &ServerName<'_>) -> Option<bool> {
    let ServerName::DnsName(name) = name else {
        return None;
    };
    let wanted = format!("*.{}", name.as_ref().split_once('.')?.1);
    let certificate = parse(certificate)?;
    let names = &certificate
        .subject_alternative_name()
        .ok()??
        .value
        .general_names;
    let is_wanted = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(name) if name.eq_ignore_ascii_case(&wanted));
    Some(names.iter().any(is_wanted))
}

/// webpki refuses a leaf that is marked as a CA, and has no option to allow one. It therefore
/// gets a copy without the mark, and checks the issuer's signature on the original.
fn check_path(presented: &Presented<'_>, roots: &RootCertStore) -> Result<(), Error> {
    let original: &[u8] = presented.certificate;
    let parsed = parse(original).ok_or(CertificateError::BadEncoding)?;
    let offset_of = |part: &[u8]| part.as_ptr().addr() - original.as_ptr().addr();
    let mut copy = original.to_vec();
    if let Ok(Some(extension)) = parsed.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS)
        && let [0x30, _, 0x01, 0x01, 0xff, ..] = extension.value
    {
        copy[offset_of(extension.value) + 4] = 0;
    }
    let signed = parsed.tbs_certificate.as_ref();
    let restoring = |algorithm: &&'static dyn SignatureVerificationAlgorithm| Restoring {
        algorithm: *algorithm,
        copy: &copy[offset_of(signed)..][..signed.len()],
        signed,
    };
    let all: Vec<Restoring<'_>> = algorithms().all.iter().map(restoring).collect();
    let all: Vec<&dyn SignatureVerificationAlgorithm> = all.iter().map(|it| it as _).collect();
    let leaf = CertificateDer::from(copy.as_slice());
    let (leaf, chain) = (ParsedCertificate::try_from(&leaf)?, presented.intermediates);
    verify_server_cert_signed_by_trust_anchor(&leaf, roots, chain, presented.now, &all)
}

/// Verifies `signed` when it is asked about `copy`.
#[derive(Debug)]
struct Restoring<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    copy: &'a [u8],
    signed: &'a [u8],
}

impl SignatureVerificationAlgorithm for Restoring<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.copy {
            self.signed
        } else {
            message
        };
        self.algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;

    const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

    fn authority(last_year: i32) -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        (params.is_ca, params.not_after) = (CA, rcgen::date_time_ymd(last_year, 1, 1));
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn issue(
        by: &CertifiedIssuer<'_, KeyPair>,
        name: &str,
        is_ca: IsCa,
    ) -> CertificateDer<'static> {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = is_ca;
        let certificate = params.signed_by(&KeyPair::generate().unwrap(), by);
        certificate.unwrap().der().clone()
    }

    fn accepts(root: &CertificateDer<'static>, leaf: &CertificateDer<'_>, name: &str) -> bool {
        let presented = Presented {
            certificate: leaf,
            intermediates: &[],
            name: &ServerName::try_from(name).unwrap(),
            now: UnixTime::now(),
        };
        let trusted = Trusted::new(vec![root.clone()], &[]).unwrap();
        trusted.check(&presented).is_ok()
    }

    #[test]
    fn leaf_needs_a_current_issuer_whether_or_not_it_is_a_ca() {
        let (current, other, expired) = (authority(4000), authority(4000), authority(2001));
        for is_ca in [CA, IsCa::NoCa, IsCa::ExplicitNoCa] {
            let leaf = issue(&current, "a.example", is_ca);
            assert!(accepts(current.der(), &leaf, "a.example"));
            assert!(!accepts(current.der(), &leaf, "b.example"));
            assert!(!accepts(other.der(), &leaf, "a.example"));
            let leaf = issue(&expired, "a.example", is_ca);
            assert!(!accepts(expired.der(), &leaf, "a.example"));
        }
    }

    #[test]
    fn trusted_leaf_issues_nothing() {
        let params = CertificateParams::new(["a.example".to_owned()]).unwrap();
        let own = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        assert!(accepts(own.der(), own.der(), "a.example"));
        assert!(!accepts(
            own.der(),
            &issue(&own, "b.example", IsCa::NoCa),
            "b.example"
        ));
    }

    #[test]
    fn wildcard_stands_for_exactly_one_label() {
        let root = authority(4000);
        let leaf = issue(&root, "*.vault-internal", IsCa::NoCa);
        assert!(accepts(root.der(), &leaf, "vault-0.Vault-Internal"));
        for name in ["vault-internal", "a.b.vault-internal", "vault-0.other"] {
            assert!(!accepts(root.der(), &leaf, name), "{name}");
        }
    }
}
