//! One version of a key. Go stores the numbers of an RSA or ECDSA key as JSON integers.

use std::sync::{Arc, OnceLock};

use crate::logical::clock;
use aws_lc_rs::encoding::{AsBigEndian as _, AsDer as _, EcPrivateKeyBin};
use aws_lc_rs::rsa::{KeyPairComponents, PublicKeyComponents};
use aws_lc_rs::signature::{EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use num_bigint::BigUint;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::UintRef;
use zeroize::Zeroizing;

use crate::crypto::{
    Curve, KeyKind, PrivateKey, PublicKey, Secret, failed, from_base64, from_pem, random,
    to_base64, to_pem,
};
use crate::logical::{VaultError, bad, malformed};
use crate::stored::{NEVER, time_text, unix_seconds};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyType {
    Aes128,
    Aes256,
    ChaCha20,
    XChaCha20,
    Hmac,
    Pair(KeyKind),
}

/// By their stored code.
const TYPES: [(&str, KeyType); 12] = [
    ("aes256-gcm96", KeyType::Aes256),
    ("ecdsa-p256", KeyType::Pair(KeyKind::Ec(Curve::P256))),
    ("ed25519", KeyType::Pair(KeyKind::Ed25519)),
    ("rsa-2048", KeyType::Pair(KeyKind::Rsa(2048))),
    ("rsa-4096", KeyType::Pair(KeyKind::Rsa(4096))),
    ("chacha20-poly1305", KeyType::ChaCha20),
    ("ecdsa-p384", KeyType::Pair(KeyKind::Ec(Curve::P384))),
    ("ecdsa-p521", KeyType::Pair(KeyKind::Ec(Curve::P521))),
    ("aes128-gcm96", KeyType::Aes128),
    ("rsa-3072", KeyType::Pair(KeyKind::Rsa(3072))),
    ("hmac", KeyType::Hmac),
    ("xchacha20-poly1305", KeyType::XChaCha20),
];

impl KeyType {
    pub(super) fn of_code(code: i64, key_size: usize) -> Option<Self> {
        // Vault has managed keys at 10 and HMAC keys at 11. Only an HMAC key has a size.
        match (code, key_size) {
            (10, 0) => None,
            (11, 1..) => Some(Self::Hmac),
            _ => Some(TYPES.get(usize::try_from(code).ok()?)?.1),
        }
    }

    /// The type, and its code.
    pub(super) fn named(name: &str) -> Result<(Self, i64), VaultError> {
        let name = if name.is_empty() { TYPES[0].0 } else { name };
        let found = TYPES.iter().zip(0..).find(|((known, _), _)| *known == name);
        found.map_or_else(
            || bad(format!("unknown key type {name}")),
            |((_, key_type), code)| Ok((*key_type, code)),
        )
    }

    pub(super) fn name(self) -> &'static str {
        let found = TYPES.iter().find(|(_, known)| *known == self);
        found.map_or("", |(name, _)| name)
    }

    pub(super) fn is_aead(self) -> bool {
        !matches!(self, Self::Hmac | Self::Pair(_))
    }

    pub(super) fn encrypts(self) -> bool {
        self.is_aead() || matches!(self, Self::Pair(KeyKind::Rsa(_)))
    }

    pub(super) fn derives(self) -> bool {
        self.is_aead() || self == Self::Pair(KeyKind::Ed25519)
    }

    pub(super) fn key_bytes(self) -> usize {
        if self == Self::Aes128 { 16 } else { 32 }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Version {
    #[serde(default)]
    key: Option<Zeroizing<String>>,
    #[serde(default)]
    hmac_key: Option<Zeroizing<String>>,
    #[serde(default = "never")]
    pub(super) time: String,
    #[serde(default)]
    pub(super) creation_time: u64,
    #[serde(default)]
    pub(super) convergent_version: i64,
    /// PEM, or base64 for Ed25519.
    #[serde(default)]
    public_key: String,
    /// The numbers of a key pair, and fields that Holdfast does not use.
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
    #[serde(skip)]
    pair: OnceLock<Option<Arc<PrivateKey>>>,
}

fn never() -> String {
    NEVER.to_owned()
}

impl Version {
    /// `hmac_bytes` is the size of a key of that type. May block for seconds.
    pub(super) fn generate(key_type: KeyType, hmac_bytes: usize) -> Result<Self, VaultError> {
        let (now, secret) = (clock::now(), |bytes: &[u8]| Some(to_base64(bytes).into()));
        let mut version = Self {
            key: None,
            hmac_key: secret(&random(32)),
            time: time_text(now),
            creation_time: unix_seconds(now),
            convergent_version: 0,
            public_key: String::new(),
            other: Map::new(),
            pair: OnceLock::new(),
        };
        match key_type {
            KeyType::Hmac if !(32..=512).contains(&hmac_bytes) => {
                let text = "an HMAC key needs a key_size between 32 and 512 bytes";
                return Err(VaultError::Internal(text.to_owned()));
            }
            KeyType::Hmac => {
                version.key = secret(&random(hmac_bytes));
                version.hmac_key.clone_from(&version.key);
            }
            KeyType::Pair(KeyKind::Ed25519) => {
                let seed = random(32);
                let public = ed25519(&seed)?.public_key()?;
                version.key = secret(&Secret::new([&seed, public.bytes()].concat()));
                version.public_key = to_base64(public.bytes());
            }
            KeyType::Pair(kind) => version.set_numbers(&PrivateKey::generate(kind)?)?,
            _ => version.key = secret(&random(key_type.key_bytes())),
        }
        Ok(version)
    }

    fn set_numbers(&mut self, key: &PrivateKey) -> Result<(), VaultError> {
        let integer = |bytes: &[u8]| -> Value {
            let digits = Zeroizing::new(BigUint::from_bytes_be(bytes).to_string());
            serde_json::from_str(&digits).expect("digits are a JSON number")
        };
        if let PrivateKey::Ec(curve, pair) = key {
            let scalar: EcPrivateKeyBin<'_> = pair
                .private_key()
                .as_be_bytes()
                .map_err(failed("encode a key"))?;
            let (x, y) = pair.public_key().as_ref()[1..].split_at(curve.bytes());
            let numbers = [("ec_x", x), ("ec_y", y), ("ec_d", scalar.as_ref())];
            (self.other).extend(numbers.map(|(name, bytes)| (name.to_owned(), integer(bytes))));
            self.public_key = to_pem("PUBLIC KEY", &key.public_key()?.to_der()?);
            return Ok(());
        }
        let (_, der) = key.traditional()?;
        let key = pkcs1::RsaPrivateKey::from_der(&der).map_err(failed("encode a key"))?;
        let of = |number: UintRef<'_>| integer(number.as_bytes());
        let numbers = json!({
            "N": of(key.modulus),
            "E": of(key.public_exponent),
            "D": of(key.private_exponent),
            "Primes": [of(key.prime1), of(key.prime2)],
            "Precomputed": {
                "Dp": of(key.exponent1),
                "Dq": of(key.exponent2),
                "Qinv": of(key.coefficient),
                "CRTValues": [],
            },
        });
        self.other.insert("rsa_key".to_owned(), numbers);
        Ok(())
    }

    pub(super) fn bytes(&self) -> Result<Secret, VaultError> {
        from_base64(self.key.as_deref().map_or("", |it| it), "key").map_err(|_| malformed("a key"))
    }

    pub(super) fn hmac_key(&self, key_type: KeyType) -> Result<Secret, VaultError> {
        match &self.hmac_key {
            _ if key_type == KeyType::Hmac => self.bytes(),
            Some(key) if !key.is_empty() => from_base64(key, "hmac_key"),
            _ => bad("no HMAC key exists for that key version"),
        }
    }

    /// Checks an RSA key on first use, which takes milliseconds.
    pub(super) fn private_key(&self, kind: KeyKind) -> Result<Arc<PrivateKey>, VaultError> {
        let parse = || match kind {
            KeyKind::Ed25519 => ed25519(&self.bytes().ok()?).ok(),
            KeyKind::Ec(curve) => self.ecdsa(curve).map(|key| PrivateKey::Ec(curve, key)),
            KeyKind::Rsa(_) => rsa(self.other.get("rsa_key")?).map(PrivateKey::Rsa),
        };
        let key = self.pair.get_or_init(|| parse().map(Arc::new)).clone();
        key.map_or_else(|| bad("the key version has no usable private key"), Ok)
    }

    /// An imported version may have nothing else.
    pub(super) fn public_key(&self, kind: KeyKind) -> Result<PublicKey, VaultError> {
        /// What precedes the key in its SubjectPublicKeyInfo (RFC 8410).
        const ED25519: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
        let rsa = |field| {
            let numbers = self.other.get(field)?;
            let (n, e) = (number(&numbers["N"])?, number(&numbers["E"])?);
            let (n, e) = (n.to_bytes_be(), e.to_bytes_be());
            Some(
                PublicKeyComponents { n, e }
                    .as_der()
                    .ok()?
                    .as_ref()
                    .to_vec(),
            )
        };
        let der = match kind {
            KeyKind::Rsa(_) => rsa("rsa_key").or_else(|| rsa("rsa_public_key")),
            KeyKind::Ec(_) => from_pem(&self.public_key)?
                .pop()
                .map(|(_, der)| der.to_vec()),
            KeyKind::Ed25519 => Some([ED25519, &from_base64(&self.public_key, "key")?].concat()),
        };
        PublicKey::from_der(&der.unwrap_or_default())
    }

    fn ecdsa(&self, curve: Curve) -> Option<EcdsaKeyPair> {
        let padded = |name| {
            let bytes = Secret::new(number(self.other.get(name)?)?.to_bytes_be());
            let zeros = vec![0; curve.bytes().checked_sub(bytes.len())?];
            Some(Secret::new([&zeros[..], &bytes].concat()))
        };
        let point = [&[4][..], &padded("ec_x")?, &padded("ec_y")?].concat();
        EcdsaKeyPair::from_private_key_and_public_key(curve.signing(), &padded("ec_d")?, &point)
            .ok()
    }
}

/// From the first 32 of `bytes`.
pub(super) fn ed25519(bytes: &[u8]) -> Result<PrivateKey, VaultError> {
    let key = Ed25519KeyPair::from_seed_unchecked(bytes.get(..32).unwrap_or_default());
    key.map(PrivateKey::Ed25519).map_err(failed("load a key"))
}

fn number(value: &Value) -> Option<BigUint> {
    const DIGITS_MAX: usize = 2500;
    let digits = Some(value.as_number()?.as_str()).filter(|it| it.len() <= DIGITS_MAX);
    digits?.parse().ok().filter(|it: &BigUint| 1 < it.bits())
}

fn rsa(numbers: &Value) -> Option<RsaKeyPair> {
    let [n, e, d] = ["N", "E", "D"].map(|name| number(&numbers[name]));
    let [p, q] = [0, 1].map(|index| number(&numbers["Primes"][index]));
    let (d, p, q) = (d?, p?, q?);
    let bytes = |number: &BigUint| Secret::new(number.to_bytes_be());
    let components = KeyPairComponents {
        public_key: PublicKeyComponents {
            n: bytes(&n?),
            e: bytes(&e?),
        },
        dP: bytes(&(&d % (&p - 1u8))),
        dQ: bytes(&(&d % (&q - 1u8))),
        qInv: bytes(&q.modinv(&p)?),
        d: bytes(&d),
        p: bytes(&p),
        q: bytes(&q),
    };
    RsaKeyPair::from_components(&components).ok()
}
