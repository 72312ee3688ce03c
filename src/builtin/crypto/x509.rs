//! Certificates, and the signatures of X.509 objects.
//!
//! What another program has encoded is copied, never encoded again.

use std::time::{Duration, SystemTime};

use aws_lc_rs::signature::RsaPssSaltLength;
use pkcs1::RsaPssParams;
use x509_cert::der::asn1::{AnyRef, BitString, GeneralizedTime, OctetString, UtcTime};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::oid::db::{DB, rfc5912 as oids, rfc8410};
use x509_cert::der::{self, Any, Decode, DecodeOwned, Encode, Tag, Tagged as _};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::BasicConstraints;
use x509_cert::name::Name;
use x509_cert::serial_number::SerialNumber;
use x509_cert::spki::{
    AlgorithmIdentifier, AlgorithmIdentifierOwned, AlgorithmIdentifierRef, ObjectIdentifier as Oid,
};
use x509_cert::time::Time;

use super::{Hash, KeyKind, PrivateKey, PublicKey, Scheme, failed, from_pem, to_pem};
use crate::logical::{VaultError, bad};

/// For each hash: its own OID, and those of RSA and ECDSA with it.
type Algorithm = (Hash, Oid, Oid, Oid);
const ALGORITHMS: [Algorithm; 3] = [
    (
        Hash::Sha256,
        oids::ID_SHA_256,
        oids::SHA_256_WITH_RSA_ENCRYPTION,
        oids::ECDSA_WITH_SHA_256,
    ),
    (
        Hash::Sha384,
        oids::ID_SHA_384,
        oids::SHA_384_WITH_RSA_ENCRYPTION,
        oids::ECDSA_WITH_SHA_384,
    ),
    (
        Hash::Sha512,
        oids::ID_SHA_512,
        oids::SHA_512_WITH_RSA_ENCRYPTION,
        oids::ECDSA_WITH_SHA_512,
    ),
];

const SHA_1: Algorithm = (
    Hash::Sha1,
    oids::ID_SHA_1,
    oids::SHA_1_WITH_RSA_ENCRYPTION,
    Oid::new_unwrap("1.2.840.10045.4.1"),
);

/// The positions of some [`fields`] of a certificate of version 3.
pub(crate) const SIGNATURE: usize = 2;
pub(crate) const ISSUER: usize = 3;
pub(crate) const SUBJECT: usize = 5;

/// A parsed certificate, with its original bytes.
#[derive(Clone)]
pub(crate) struct Certificate {
    pub(crate) der: Vec<u8>,
    /// As it is encoded. The parser sorts the sets of a name, and clients compare names by bytes.
    pub(crate) subject: Any,
    pub(crate) tbs: x509_cert::TbsCertificate,
}

impl Certificate {
    pub(crate) fn from_der(der: &[u8]) -> Result<Self, VaultError> {
        if !is_cheap_to_parse(der) {
            return bad("the certificate is too large, or has too many attributes in one set");
        }
        let parsed = x509_cert::Certificate::from_der(der)
            .or_else(|_| x509_cert::Certificate::from_der(&starting_in_1970(der)));
        let parsed =
            parsed.or_else(|error| bad(format!("failed to parse a certificate: {error}")))?;
        let all = signed_fields(der)?;
        let has_version = all.first().is_some_and(|it| it.tag() != Tag::Integer);
        let subject = all.into_iter().nth(SUBJECT - usize::from(!has_version));
        Ok(Self {
            der: der.to_vec(),
            subject: subject.ok_or(()).map_err(failed("parse a certificate"))?,
            tbs: parsed.tbs_certificate,
        })
    }

    /// Every certificate in `text`.
    pub(crate) fn all_in(text: &str) -> Result<Vec<Self>, VaultError> {
        let blocks = from_pem(text)?.into_iter();
        let blocks = blocks.filter(|(label, _)| label.ends_with("CERTIFICATE"));
        blocks.map(|(_, der)| Self::from_der(&der)).collect()
    }

    pub(crate) fn from_pem(text: &str) -> Result<Self, VaultError> {
        let only = <[Self; 1]>::try_from(Self::all_in(text)?);
        only.map_or_else(|_| bad("expected one PEM certificate"), |[it]| Ok(it))
    }

    /// With a final line break.
    pub(crate) fn to_pem(&self) -> String {
        to_pem("CERTIFICATE", &self.der)
    }

    /// In hexadecimal, with colons.
    pub(crate) fn serial(&self) -> String {
        serial_text(&self.tbs.serial_number)
    }

    pub(crate) fn public_key(&self) -> Result<PublicKey, VaultError> {
        PublicKey::of(&self.tbs.subject_public_key_info)
    }

    pub(crate) fn not_after(&self) -> SystemTime {
        self.tbs.validity.not_after.to_system_time()
    }

    pub(crate) fn extension<T: DecodeOwned + AssociatedOid>(&self) -> Option<T> {
        Some(self.tbs.get::<T>().ok()??.1)
    }

    pub(crate) fn is_ca(&self) -> bool {
        self.extension::<BasicConstraints>().is_some_and(|it| it.ca)
    }

    /// Fails if that cannot be checked.
    pub(crate) fn is_issued_by(&self, issuer: &Self) -> Result<bool, VaultError> {
        // Version 0.2.0 sorted the issuer's name in the certificates that it signed.
        if self.tbs.issuer != issuer.tbs.subject {
            return Ok(false);
        }
        let key = issuer.public_key()?;
        Signature::of(&self.der, &key)?.refusing_sha1()?.is_by(&key)
    }
}

/// The fields of a sequence, each as it is encoded. They encode as that sequence again.
pub(crate) fn fields(sequence: &impl Encode) -> Result<Vec<Any>, VaultError> {
    let decoded = sequence.to_der().and_then(|der| Vec::from_der(&der));
    decoded.map_err(failed("encode what is to be signed"))
}

/// The [`fields`] of what the certificate or request in `der` signs.
pub(crate) fn signed_fields(der: &[u8]) -> Result<Vec<Any>, VaultError> {
    let decoded = <[AnyRef<'_>; 3]>::from_der(der).and_then(|[content, ..]| content.decode_as());
    decoded.or_else(|error| bad(format!("failed to parse the DER: {error}")))
}

/// The parser sorts every set in quadratic time, so check this before it sees a client's DER.
pub(crate) fn is_cheap_to_parse(der: &[u8]) -> bool {
    const BYTES_MAX: usize = 256 << 10;
    const SET_LENGTH_MAX: usize = 64;
    const DEPTH_MAX: usize = 24;
    /// A tag of an extension may mark a long list, but outside them it can mark a set.
    fn check(der: &[u8], length_max: usize, depth: usize, is_in_extension: bool) -> bool {
        let Ok(mut reader) = der::SliceReader::new(der) else {
            return false;
        };
        let items = std::iter::from_fn(|| AnyRef::decode(&mut reader).ok());
        items.enumerate().all(|(index, item)| {
            let (tag, is_octets) = (item.tag(), item.tag() == Tag::OctetString);
            let is_set = tag == Tag::Set || (tag.is_context_specific() && !is_in_extension);
            let inner_max = if is_set { SET_LENGTH_MAX } else { usize::MAX };
            let is_leaf = !tag.is_constructed() && !is_octets;
            index < length_max
                && (is_leaf
                    || (depth < DEPTH_MAX
                        && check(
                            item.value(),
                            inner_max,
                            depth + 1,
                            is_in_extension || is_octets,
                        )))
        })
    }
    der.len() <= BYTES_MAX && check(der, 1, 0, false)
}

/// The parser has no earlier times, but such a certificate must still be revocable.
fn starting_in_1970(der: &[u8]) -> Vec<u8> {
    let mut der = der.to_vec();
    let found = der.windows(18).enumerate().find_map(|(at, it)| match it {
        [0x30, 0x1e | 0x20, 0x17, 13, b'5' | b'6', ..] => Some((at + 4, &b"700101"[..])),
        [0x30, 0x20 | 0x22, 0x18, 15, b'0' | b'1', ..] => Some((at + 4, &b"19700101"[..])),
        _ => None,
    });
    if let Some((at, date)) = found {
        der[at..at + date.len()].copy_from_slice(date);
    }
    der
}

pub(crate) fn serial_text(serial: &SerialNumber) -> String {
    let bytes = serial.as_bytes();
    colon_hex(
        bytes
            .strip_prefix(&[0])
            .filter(|it| !it.is_empty())
            .unwrap_or(bytes),
    )
}

pub(crate) fn colon_hex(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).join(":")
}

/// The values of one attribute of `name`.
pub(crate) fn attributes(name: &Name, oid: Oid) -> Vec<String> {
    let values = name
        .0
        .iter()
        .flat_map(|set| set.0.iter())
        .filter(|it| it.oid == oid);
    values.map(|it| text_of(&it.value)).collect()
}

pub(crate) fn text_of(value: &Any) -> String {
    let (pairs, _) = value.value().as_chunks();
    let units = pairs.iter().copied().map(u16::from_be_bytes);
    match value.tag() {
        Tag::BmpString => String::from_utf16_lossy(&Vec::from_iter(units)),
        _ => String::from_utf8_lossy(value.value()).into_owned(),
    }
}

/// In whole seconds, in the form that RFC 5280 prescribes for its year.
pub(crate) fn time(time: SystemTime) -> Result<Time, VaultError> {
    let since = Duration::from_secs(crate::stored::unix_seconds(time));
    let time = (UtcTime::from_unix_duration(since).map(Time::from))
        .or_else(|_| GeneralizedTime::from_unix_duration(since).map(Time::from));
    time.or_else(|_| bad("a certificate's times must be between the years 1970 and 9999"))
}

pub(crate) fn extension<T: Encode + AssociatedOid>(
    critical: bool,
    value: &T,
) -> der::Result<Extension> {
    Ok(Extension {
        extn_id: T::OID,
        critical,
        extn_value: OctetString::new(value.to_der()?)?,
    })
}

/// A key and the way in which it signs.
pub(crate) struct Signer<'a> {
    key: &'a PrivateKey,
    scheme: Scheme,
    pub(crate) algorithm: AlgorithmIdentifierOwned,
}

impl<'a> Signer<'a> {
    /// `hash_bits` of 0 selects the hash that suits the key.
    pub(crate) fn new(
        key: &'a PrivateKey,
        hash_bits: u64,
        use_pss: bool,
    ) -> Result<Self, VaultError> {
        let hash = match (hash_bits, key.kind()) {
            (384, _) => Hash::Sha384,
            (512, _) => Hash::Sha512,
            (0, KeyKind::Ec(curve)) => curve.hash(),
            _ => Hash::Sha256,
        };
        let found = ALGORITHMS.into_iter().find(|it| it.0 == hash);
        let (_, own, rsa, ecdsa) = found.unwrap_or(ALGORITHMS[0]);
        let (oid, parameters) = match key.kind() {
            KeyKind::Rsa(_) if use_pss => {
                let hash_id = AlgorithmIdentifierRef {
                    oid: own,
                    parameters: Some(AnyRef::NULL),
                };
                let parameters = RsaPssParams {
                    hash: hash_id,
                    mask_gen: AlgorithmIdentifier {
                        oid: oids::ID_MGF_1,
                        parameters: Some(hash_id),
                    },
                    salt_len: hash.digest(&[]).len() as u8,
                    trailer_field: pkcs1::TrailerField::BC,
                };
                (
                    oids::ID_RSASSA_PSS,
                    Some(Any::encode_from(&parameters).map_err(failed("sign"))?),
                )
            }
            KeyKind::Rsa(_) => (rsa, Some(Any::null())),
            KeyKind::Ec(_) => (ecdsa, None),
            KeyKind::Ed25519 => (rfc8410::ID_ED_25519, None),
        };
        Ok(Self {
            key,
            scheme: Scheme {
                hash,
                pss: use_pss.then_some(RsaPssSaltLength::Digest),
            },
            algorithm: AlgorithmIdentifierOwned { oid, parameters },
        })
    }

    /// Encodes a certificate, CRL, request or OCSP response, which all have this form.
    pub(crate) fn sign(&self, content: &impl Encode) -> Result<Vec<u8>, VaultError> {
        let content = content
            .to_der()
            .map_err(failed("encode what is to be signed"))?;
        let signature = self.key.sign(self.scheme, &content)?;
        let encode = || {
            let signature = BitString::from_bytes(&signature)?;
            let parts = [content, self.algorithm.to_der()?, signature.to_der()?].concat();
            AnyRef::new(Tag::Sequence, &parts)?.to_der()
        };
        encode().map_err(failed("encode a signature"))
    }
}

/// The signature of a certificate, CRL or request.
pub(crate) struct Signature {
    content: Vec<u8>,
    value: BitString,
    /// `None` if its algorithm is for another type of key.
    scheme: Option<Scheme>,
}

impl Signature {
    /// Fails if Holdfast could not tell whether `key` has made it.
    pub(crate) fn of(der: &[u8], key: &PublicKey) -> Result<Self, VaultError> {
        let parse = || {
            let [content, algorithm, value] = <[AnyRef<'_>; 3]>::from_der(der)?;
            let algorithm: AlgorithmIdentifierRef<'_> = algorithm.decode_as()?;
            Ok::<_, der::Error>((content.to_der()?, algorithm, value.decode_as()?))
        };
        let (content, algorithm, value) =
            parse().or_else(|error| bad(format!("failed to parse a signature: {error}")))?;
        let hash_by = |fits: &dyn Fn(&Algorithm) -> bool| {
            Some(ALGORITHMS.iter().chain([&SHA_1]).find(|it| fits(it))?.0)
        };
        let pss = || {
            let given: RsaPssParams<'_> = algorithm.parameters?.decode_as().ok()?;
            let is_usual = given.mask_gen.parameters?.oid == given.hash.oid;
            let hash = hash_by(&|it| it.1 == given.hash.oid && it.0 != Hash::Sha1 && is_usual)?;
            Some((hash, Some(RsaPssSaltLength::Custom(given.salt_len.into()))))
        };
        let is_rsa = matches!(key.kind, KeyKind::Rsa(_));
        let ((hash, pss), fits) = if let Some(hash) = hash_by(&|it| it.2 == algorithm.oid) {
            ((hash, None), is_rsa)
        } else if let Some(hash) = hash_by(&|it| it.3 == algorithm.oid) {
            ((hash, None), matches!(key.kind, KeyKind::Ec(_)))
        } else if let Some(scheme) = pss().filter(|_| algorithm.oid == oids::ID_RSASSA_PSS) {
            (scheme, is_rsa)
        } else if algorithm.oid == rfc8410::ID_ED_25519 {
            ((Hash::Sha512, None), key.kind == KeyKind::Ed25519)
        } else {
            let name = DB.by_oid(&algorithm.oid).map(str::to_owned);
            let name = name.unwrap_or_else(|| algorithm.oid.to_string());
            return bad(format!(
                "Holdfast does not support the signature algorithm {name}, or its parameters"
            ));
        };
        key.check_supported()?;
        Ok(Self {
            content,
            value,
            scheme: fits.then_some(Scheme { hash, pss }),
        })
    }

    /// Collisions of SHA-1 can forge a certificate, but not a request's proof of its own key.
    pub(crate) fn refusing_sha1(self) -> Result<Self, VaultError> {
        match self.scheme.is_some_and(|it| it.hash == Hash::Sha1) {
            true => bad("Holdfast does not support certificates that are signed with SHA-1"),
            false => Ok(self),
        }
    }

    pub(crate) fn is_by(&self, key: &PublicKey) -> Result<bool, VaultError> {
        match (self.scheme, self.value.as_bytes()) {
            (Some(scheme), Some(value)) => key.verify(scheme, &self.content, value),
            _ => Ok(false),
        }
    }
}
