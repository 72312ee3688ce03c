//! Signed requests (RFC 8555, section 6.2), and the keys that sign them.
//!
//! A client needs no credentials to get here, so the JSON is bounded and parsed into structs.

use aws_lc_rs::signature::{self as sig, UnparsedPublicKey, VerificationAlgorithm};
use pkcs1::UintRef;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use x509_cert::der::Encode as _;

use super::problem::{Kind, Outcome};
use super::{from_base64url, to_base64url};
use crate::crypto::{Hash, PublicKey};

/// In base64url, like the next.
const HEADER_BYTES_MAX: usize = 8 << 10;
const PAYLOAD_BYTES_MAX: usize = 96 << 10;

/// Each with the family of keys that it takes.
pub(super) static ALGORITHMS: [(&str, &str, &dyn VerificationAlgorithm); 10] = [
    ("RS256", "RSA", &sig::RSA_PKCS1_2048_8192_SHA256),
    ("RS384", "RSA", &sig::RSA_PKCS1_2048_8192_SHA384),
    ("RS512", "RSA", &sig::RSA_PKCS1_2048_8192_SHA512),
    ("PS256", "RSA", &sig::RSA_PSS_2048_8192_SHA256),
    ("PS384", "RSA", &sig::RSA_PSS_2048_8192_SHA384),
    ("PS512", "RSA", &sig::RSA_PSS_2048_8192_SHA512),
    ("ES256", "P-256", &sig::ECDSA_P256_SHA256_FIXED),
    ("ES384", "P-384", &sig::ECDSA_P384_SHA384_FIXED),
    ("ES512", "P-521", &sig::ECDSA_P521_SHA512_FIXED),
    ("EdDSA", "Ed25519", &sig::ED25519),
];

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Jwk {
    kty: String,
    crv: String,
    n: String,
    e: String,
    x: String,
    y: String,
    d: String,
}

/// The public key of an account, or of a certificate that is to be revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    /// The canonical JWK of RFC 7638.
    pub(super) json: String,
    family: String,
    /// As a certificate has it.
    bytes: Vec<u8>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Header {
    pub(super) alg: String,
    pub(super) kid: Option<String>,
    pub(super) jwk: Option<Jwk>,
    pub(super) nonce: Option<String>,
    pub(super) url: String,
    crit: Option<Vec<String>>,
}

/// The flattened serialization, as a payload contains it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Flattened {
    pub(super) protected: String,
    pub(super) payload: String,
    pub(super) signature: String,
}

/// A JWS whose signature is not checked yet.
pub(super) struct Jws {
    pub(super) header: Header,
    pub(super) payload: Vec<u8>,
    signed: String,
    signature: Vec<u8>,
}

/// serde would also take an array for a struct.
pub(super) fn parse_object<T: DeserializeOwned>(json: &[u8], what: &str) -> Outcome<T> {
    match serde_json::from_slice(json) {
        Ok(parsed) if json.trim_ascii_start().starts_with(b"{") => Ok(parsed),
        Ok(_) => Kind::Malformed.because(format!("{what} is not a JSON object")),
        Err(error) => {
            Kind::Malformed.because(format!("invalid {what}: {:.200}", error.to_string()))
        }
    }
}

impl Jwk {
    pub(super) fn key(&self) -> Outcome<Key> {
        let part = |text| from_base64url(text, "a part of the key");
        let (family, bytes, json) = match (&*self.kty, &*self.crv) {
            _ if !self.d.is_empty() => return Kind::BadPublicKey.because("the key is private"),
            ("RSA", _) => {
                let (n, e) = (part(&self.n)?, part(&self.e)?);
                let Some((der, [n, e])) = rsa_key(&n, &e) else {
                    return Kind::BadPublicKey.because("an RSA key must have 2048 to 8192 bits");
                };
                (
                    "RSA",
                    der,
                    format!(r#"{{"e":"{e}","kty":"RSA","n":"{n}"}}"#),
                )
            }
            ("EC", curve @ ("P-256" | "P-384" | "P-521")) if self.x.len() == self.y.len() => {
                let (x, y) = (&self.x, &self.y);
                let json = format!(r#"{{"crv":"{curve}","kty":"EC","x":"{x}","y":"{y}"}}"#);
                (curve, [vec![4], part(x)?, part(y)?].concat(), json)
            }
            ("OKP", curve @ "Ed25519") if self.x.len() == 43 => {
                let json = format!(r#"{{"crv":"{curve}","kty":"OKP","x":"{}"}}"#, self.x);
                (curve, part(&self.x)?, json)
            }
            _ => {
                return Kind::BadPublicKey
                    .because("the key is not RSA, P-256, P-384, P-521 or Ed25519");
            }
        };
        let family = family.to_owned();
        Ok(Key {
            json,
            family,
            bytes,
        })
    }
}

/// The key in PKCS #1, and its two numbers in base64url without leading zeros.
fn rsa_key(n: &[u8], e: &[u8]) -> Option<(Vec<u8>, [String; 2])> {
    let (modulus, public_exponent) = (UintRef::new(n).ok()?, UintRef::new(e).ok()?);
    let numbers = [modulus, public_exponent].map(|it| it.as_bytes());
    let der = pkcs1::RsaPublicKey {
        modulus,
        public_exponent,
    }
    .to_der()
    .ok()?;
    (256..=1024)
        .contains(&numbers[0].len())
        .then(|| (der, numbers.map(to_base64url)))
}

impl Key {
    pub(super) fn parse(json: &[u8]) -> Outcome<Self> {
        parse_object::<Jwk>(json, "JWK")?.key()
    }

    pub(super) fn thumbprint(&self) -> String {
        to_base64url(Hash::Sha256.digest(self.json.as_bytes()))
    }

    pub(super) fn is(&self, other: &PublicKey) -> bool {
        self.bytes == other.bytes()
    }
}

impl Jws {
    pub(super) fn of_body(body: Option<&Map<String, Value>>) -> Outcome<Self> {
        let field = |name: &str| match body.and_then(|body| body.get(name)?.as_str()) {
            Some(text) => Ok(text),
            None => Kind::Malformed.because(format!("the request is not a JWS: it lacks {name}")),
        };
        if body.is_some_and(|body| body.contains_key("header")) {
            return Kind::Malformed.because("the JWS has an unprotected header");
        }
        Self::parse(field("protected")?, field("payload")?, field("signature")?)
    }

    pub(super) fn of(parts: &Flattened) -> Outcome<Self> {
        Self::parse(&parts.protected, &parts.payload, &parts.signature)
    }

    fn parse(protected: &str, payload: &str, signature: &str) -> Outcome<Self> {
        if HEADER_BYTES_MAX < protected.len().max(signature.len())
            || PAYLOAD_BYTES_MAX < payload.len()
        {
            return Kind::Malformed.because("the JWS is too large");
        }
        let header: Header = parse_object(&from_base64url(protected, "protected")?, "JWS header")?;
        if header.crit.is_some() {
            return Kind::Malformed.because("the JWS has critical extensions");
        } else if header.kid.is_some() == header.jwk.is_some() {
            return Kind::Malformed.because("the JWS header must have either kid or jwk");
        }
        Ok(Self {
            header,
            payload: from_base64url(payload, "payload")?,
            signed: format!("{protected}.{payload}"),
            signature: from_base64url(signature, "signature")?,
        })
    }

    /// Takes a core for up to a millisecond.
    pub(super) fn verify(&self, key: &Key) -> Outcome<()> {
        let found = (ALGORITHMS.iter()).find(|it| it.0 == self.header.alg && it.1 == key.family);
        let Some((.., algorithm)) = found else {
            return Kind::BadSignatureAlgorithm.because("alg is unknown, or does not suit the key");
        };
        let key = UnparsedPublicKey::new(*algorithm, &key.bytes);
        let verified = key.verify(self.signed.as_bytes(), &self.signature);
        verified.or_else(|_| Kind::Malformed.because("the signature of the JWS is invalid"))
    }

    /// For an external account binding.
    pub(super) fn has_mac_of(&self, secret: &[u8]) -> bool {
        let hash = match &*self.header.alg {
            "HS256" => Hash::Sha256,
            "HS384" => Hash::Sha384,
            "HS512" => Hash::Sha512,
            _ => return false,
        };
        let expected = hash.hmac(secret, self.signed.as_bytes());
        aws_lc_rs::constant_time::verify_slices_are_equal(&expected, &self.signature).is_ok()
    }
}
