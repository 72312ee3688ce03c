//! JSON Web Tokens and their public keys, for the `jwt` and `kubernetes` methods.
//!
//! `jsonwebtoken` verifies signatures. Its claim validation is not used, because Vault
//! has its own rules for a token that lacks `exp` or `nbf`.

use std::time::SystemTime;

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::DecodingKey;
use serde::Deserializer as _;
use serde::de::{Error as _, MapAccess, Visitor};
use serde_json::{Map, Value};
use x509_parser::oid_registry::{
    OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo, parse_x509_pem};
use zeroize::Zeroizing;

use super::token_fields::SECOND;
use crate::crypto;
use crate::logical::{VaultError, bad};

/// Asymmetric only: a public key must never serve as an HMAC secret.
pub(super) const ALGORITHMS: [&str; 10] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA",
];
const CURVES: [&str; 4] = ["P-256", "P-384", "P-521", "Ed25519"];
const TOKEN_BYTES_MAX: usize = 64 << 10;
const MALFORMED: &str = "malformed JWT";

pub(super) struct PublicKey {
    /// The `kid` of a key from a key set. A PEM key matches any.
    id: Option<String>,
    key: DecodingKey,
    /// Otherwise its good signatures do not verify.
    is_supported: bool,
}

impl PublicKey {
    /// Parses public keys or certificates.
    pub(super) fn from_pems(pems: &[String]) -> Result<Vec<Self>, VaultError> {
        match pems.iter().map(|pem| Self::from_pem(pem)).collect() {
            Some(keys) => Ok(keys),
            None => bad("error parsing public key: data does not contain any valid public keys"),
        }
    }

    fn from_pem(text: &str) -> Option<Self> {
        let (_, pem) =
            parse_x509_pem(text.trim_start_matches('\u{feff}').trim().as_bytes()).ok()?;
        let info = match pem.parse_x509() {
            Ok(certificate) => certificate.tbs_certificate.subject_pki,
            Err(_) => SubjectPublicKeyInfo::from_der(&pem.contents).ok()?.1,
        };
        let bytes = &info.subject_public_key.data;
        let key = match &info.algorithm.algorithm {
            oid if *oid == OID_PKCS1_RSAENCRYPTION => DecodingKey::from_rsa_der(bytes),
            oid if *oid == OID_KEY_TYPE_EC_PUBLIC_KEY => DecodingKey::from_ec_der(bytes),
            oid if *oid == OID_SIG_ED25519 => DecodingKey::from_ed_der(bytes),
            _ => return None,
        };
        let is_supported =
            crypto::PublicKey::from_der(info.raw).is_ok_and(|it| it.check_supported().is_ok());
        Some(Self {
            id: None,
            key,
            is_supported,
        })
    }

    /// The public signing keys of a JSON Web Key Set.
    pub(super) fn from_set(document: &Value) -> Result<Vec<Self>, String> {
        const KEYS_MAX: usize = 1024;
        match document["keys"].as_array() {
            Some(keys) if keys.len() <= KEYS_MAX => {
                Ok(keys.iter().filter_map(Self::from_jwk).collect())
            }
            _ => Err(format!(
                "the response is not a set of at most {KEYS_MAX} keys"
            )),
        }
    }

    /// `None` for anything but a public signing key.
    pub(super) fn from_jwk(jwk: &Value) -> Option<Self> {
        let field = |name: &str| Some(jwk[name].as_str()?.trim_end_matches('='));
        let mut is_supported = field("crv").is_none_or(|it| CURVES.contains(&it));
        let key = match field("kty").filter(|_| field("use") != Some("enc"))? {
            "RSA" => {
                // Some providers send integers with a leading zero byte.
                let integer = |name| -> Option<Vec<u8>> {
                    let bytes = BASE64.decode(field(name)?).ok()?;
                    Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
                };
                is_supported = (256..=1024).contains(&integer("n")?.len());
                DecodingKey::from_rsa_raw_components(&integer("n")?, &integer("e")?)
            }
            "EC" => DecodingKey::from_ec_components(field("x")?, field("y")?).ok()?,
            "OKP" => DecodingKey::from_ed_components(field("x")?).ok()?,
            _ => return None,
        };
        let id = Some(jwk["kid"].as_str().unwrap_or_default().to_owned());
        Some(Self {
            id,
            key,
            is_supported,
        })
    }
}

/// What the registered claims must be. An empty value accepts any.
#[derive(Default)]
pub(super) struct Expected<'a> {
    pub(super) issuer: &'a str,
    pub(super) subject: &'a str,
    pub(super) audiences: &'a [String],
    // In nanoseconds; 0 is the default and a negative value is none.
    pub(super) expiration_leeway: i64,
    pub(super) not_before_leeway: i64,
    pub(super) clock_skew_leeway: i64,
    /// Accepts a token without `iat`, `nbf` and `exp`.
    pub(super) allows_timeless: bool,
}

/// A token that is not yet verified. Decoded claims can take a hundred times the size of their
/// text, so a login that waits keeps only this.
pub(super) struct SignedToken {
    pub(super) text: Zeroizing<String>,
    pub(super) algorithm: &'static str,
    key_id: Option<String>,
}

/// The decoded claims of a token.
pub(super) struct Claims {
    pub(super) all: Value,
    pub(super) audiences: Vec<String>,
}

impl SignedToken {
    /// Decodes only the header.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        if TOKEN_BYTES_MAX < text.len() {
            return Err("the JWT is longer than 64 KiB");
        }
        let text = text.trim();
        let [header, _, _] = text.splitn(4, '.').collect::<Vec<_>>()[..] else {
            return Err(MALFORMED);
        };
        let header = decode(header)?;
        if !header["crit"].is_null() {
            return Err("unsupported critical (crit) header");
        }
        let algorithm = ALGORITHMS.into_iter().find(|name| header["alg"] == *name);
        Ok(Self {
            text: text.to_owned().into(),
            algorithm: algorithm.ok_or("unsupported signing algorithm")?,
            key_id: header["kid"]
                .as_str()
                .filter(|id| !id.is_empty())
                .map(str::to_owned),
        })
    }

    pub(super) fn claims(&self) -> Result<Claims, &'static str> {
        let all = decode(self.text.split('.').nth(1).unwrap_or_default())?;
        let is_text = |name: &str| all[name].is_null() || all[name].is_string();
        if !["iss", "sub", "jti"].into_iter().all(is_text) {
            return Err("the iss, sub and jti claims must be strings");
        }
        let audiences = values(&all["aud"])
            .iter()
            .map(|name| name.as_str().map(str::to_owned));
        let audiences = audiences.collect::<Option<_>>().ok_or(MALFORMED)?;
        Ok(Claims { all, audiences })
    }

    pub(super) fn is_signed_by(&self, keys: &[PublicKey]) -> bool {
        (self.candidates(keys)).any(|key| self.verify(&key.key) == Some(true))
    }

    /// Why a token that `keys` do not verify may yet be good.
    pub(super) fn unsupported(&self, keys: &[PublicKey]) -> Option<&'static str> {
        self.candidates(keys).any(|key| !key.is_supported).then_some(
            "Holdfast does not support a key that may have signed the token: keys must be RSA of \
             2048 to 8192 bits, P-256, P-384, P-521 or Ed25519",
        )
    }

    fn candidates<'a>(&self, keys: &'a [PublicKey]) -> impl Iterator<Item = &'a PublicKey> {
        (keys.iter())
            .filter(|key| key.id.is_none() || self.key_id.is_none() || key.id == self.key_id)
    }

    fn verify(&self, key: &DecodingKey) -> Option<bool> {
        let (message, signature) = self.text.rsplit_once('.')?;
        // `jsonwebtoken` has no P-521.
        if self.algorithm == "ES512" {
            let key =
                UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, key.try_get_as_bytes().ok()?);
            return Some(
                key.verify(message.as_bytes(), &BASE64.decode(signature).ok()?)
                    .is_ok(),
            );
        }
        jsonwebtoken::crypto::verify(
            signature,
            message.as_bytes(),
            key,
            self.algorithm.parse().ok()?,
        )
        .ok()
    }
}

impl Claims {
    pub(super) fn check(
        &self,
        expected: &Expected<'_>,
        now: SystemTime,
    ) -> Result<(), &'static str> {
        if !expected.issuer.is_empty() && self.all["iss"] != expected.issuer {
            return Err("invalid issuer (iss) claim");
        }
        if !expected.subject.is_empty() && self.all["sub"] != expected.subject {
            return Err("invalid subject (sub) claim");
        }
        if !expected.audiences.is_empty()
            && !expected
                .audiences
                .iter()
                .any(|name| self.audiences.contains(name))
        {
            return Err(
                "invalid audience (aud) claim: audience claim does not match any expected audience",
            );
        }
        self.check_times(expected, now)
    }

    fn check_times(&self, expected: &Expected<'_>, now: SystemTime) -> Result<(), &'static str> {
        let time = |name: &str| match &self.all[name] {
            Value::Null => Ok(None),
            value => match value
                .as_f64()
                .filter(|seconds| seconds.abs() < i64::MAX as f64)
            {
                Some(seconds) => Ok(Some(seconds.trunc()).filter(|seconds| *seconds != 0.0)),
                None => Err("the iat, nbf and exp claims must be Unix times"),
            },
        };
        let leeway = |nanoseconds: i64, default: f64| match nanoseconds {
            0 => default,
            _ => (nanoseconds.max(0) / SECOND) as f64,
        };
        let start = time("iat")?
            .into_iter()
            .chain(time("nbf")?)
            .reduce(f64::max);
        let (start, end) = match (start, time("exp")?) {
            (Some(start), Some(end)) => (start, end),
            (Some(start), None) => (start, start + leeway(expected.expiration_leeway, 150.0)),
            (None, Some(end)) => (end - leeway(expected.not_before_leeway, 150.0), end),
            (None, None) if expected.allows_timeless => return Ok(()),
            (None, None) => return Err("the token has no iat, nbf or exp claim"),
        };
        let now = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs_f64();
        let skew = leeway(expected.clock_skew_leeway, 60.0);
        if now + skew < start {
            return Err("invalid not before (nbf) or issued at (iat) claim: token not yet valid");
        }
        if end < now - skew {
            return Err("invalid expiration time (exp) claim: token is expired");
        }
        Ok(())
    }
}

/// The header or the claims. Parsers disagree on which of two equal names counts, so
/// neither does.
fn decode(part: &str) -> Result<Value, &'static str> {
    struct Unique;

    impl<'de> Visitor<'de> for Unique {
        type Value = Value;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
            let mut object = Map::new();
            while let Some((name, value)) = members.next_entry()? {
                if object.insert(name, value).is_some() {
                    return Err(A::Error::custom("duplicate name"));
                }
            }
            Ok(object.into())
        }
    }

    let json = BASE64.decode(part).map_err(|_| MALFORMED)?;
    let mut parser = serde_json::Deserializer::from_slice(&json);
    let object = parser.deserialize_map(Unique).map_err(|_| MALFORMED)?;
    parser.end().map(|()| object).map_err(|_| MALFORMED)
}

/// A claim as a list. A single value is a list of one.
pub(super) fn values(claim: &Value) -> &[Value] {
    match claim {
        Value::Null => &[],
        Value::Array(values) => values,
        single => std::slice::from_ref(single),
    }
}
