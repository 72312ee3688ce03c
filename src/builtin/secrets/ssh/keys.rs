//! Keys in OpenSSH's formats. `ssh-key` reads and writes them, and aws-lc-rs does the cryptography.

use aws_lc_rs::signature::{self as sig, EcdsaKeyPair, Ed25519KeyPair, ParsedPublicKey};
use num_bigint::BigUint;
use pkcs1::UintRef;
use ssh_key::encoding::Encode as _;
use ssh_key::private::{Ed25519Keypair, Ed25519PrivateKey, KeypairData, RsaKeypair};
use ssh_key::public::{EcdsaPublicKey, Ed25519PublicKey, KeyData, RsaPublicKey};
use ssh_key::{EcdsaCurve, LineEnding, Mpint};
use x509_cert::der::{self, Decode as _};
use zeroize::Zeroizing;

use crate::crypto::{
    Curve, Hash, KeyKind, PrivateKey, Scheme, Secret, failed, from_base64, from_pem, random,
    to_base64, to_pem,
};
use crate::logical::{VaultError, bad};

const TEXT_BYTES_MAX: usize = 16 << 10;

/// A key that is no certificate.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PublicKey {
    pub(super) data: KeyData,
    /// Its wire format, which begins with the algorithm's name.
    pub(super) blob: Vec<u8>,
}

/// A private key that can sign certificates.
pub(super) struct Signer {
    pub(super) public: PublicKey,
    key: PrivateKey,
}

/// The bytes in a line such as `ssh-ed25519 AAAA… comment`, or in the base64 alone.
pub(super) fn blob_of(text: &str, field: &str) -> Result<Secret, VaultError> {
    let mut words = text.trim_start_matches('\u{feff}').split_whitespace();
    match text.len() {
        0 => bad(format!("missing {field}")),
        _ if text.contains("PRIVATE KEY") => bad(format!("{field} holds a private key")),
        length if 8 * TEXT_BYTES_MAX < length => bad(format!("{field} is too long")),
        _ => from_base64(
            words.clone().nth(1).or(words.next()).unwrap_or_default(),
            field,
        ),
    }
}

impl PublicKey {
    pub(super) fn parse(text: &str) -> Result<Self, VaultError> {
        let parsed = ssh_key::PublicKey::from_bytes(&blob_of(text, "public_key")?);
        let data: KeyData = parsed
            .or_else(|error| bad(format!("failed to parse public_key as SSH key: {error}")))?
            .into();
        let is_valid = match &data {
            KeyData::Rsa(key) => {
                matches!(key.e().as_bytes(), [3..=255] | [_, _] | [_, _, _])
                    && key.e().as_bytes().last().is_some_and(|it| it % 2 == 1)
            }
            KeyData::Ecdsa(key) => is_point(curve_of(key.curve()), key.as_sec1_bytes()),
            KeyData::SkEcdsaSha2NistP256(key) => is_point(Curve::P256, key.ec_point().as_bytes()),
            KeyData::Dsa(_) | KeyData::Ed25519(_) | KeyData::SkEd25519(_) => true,
            _ => return bad("public_key is a certificate, or has an unknown algorithm"),
        };
        match is_valid {
            true => Self::of(data),
            false => bad("public_key is not a valid key"),
        }
    }

    pub(super) fn of(data: KeyData) -> Result<Self, VaultError> {
        let blob = data.encode_vec().map_err(failed("encode a public key"))?;
        Ok(Self { data, blob })
    }

    /// A line of `authorized_keys`.
    pub(super) fn text(&self) -> String {
        format!("{} {}\n", self.data.algorithm(), to_base64(&self.blob))
    }
}

pub(super) fn curve_of(curve: EcdsaCurve) -> Curve {
    match curve {
        EcdsaCurve::NistP256 => Curve::P256,
        EcdsaCurve::NistP384 => Curve::P384,
        EcdsaCurve::NistP521 => Curve::P521,
    }
}

pub(super) fn verification(curve: Curve) -> &'static sig::EcdsaVerificationAlgorithm {
    match curve {
        Curve::P256 => &sig::ECDSA_P256_SHA256_FIXED,
        Curve::P384 => &sig::ECDSA_P384_SHA384_FIXED,
        Curve::P521 => &sig::ECDSA_P521_SHA512_FIXED,
    }
}

fn is_point(curve: Curve, point: &[u8]) -> bool {
    const UNCOMPRESSED: u8 = 4;
    point.first() == Some(&UNCOMPRESSED) && ParsedPublicKey::new(verification(curve), point).is_ok()
}

/// The key that a request's `key_type` and `key_bits` ask for. `bits` of 0 selects the default.
pub(super) fn key_kind(key_type: &str, bits: u64) -> Result<KeyKind, VaultError> {
    Ok(match (key_type, bits) {
        ("rsa" | "ssh-rsa", 0) => KeyKind::Rsa(4096),
        ("rsa" | "ssh-rsa", 2048 | 3072 | 4096 | 8192) => KeyKind::Rsa(bits as usize),
        ("ec", 0 | 256) | ("ecdsa-sha2-nistp256", _) => KeyKind::Ec(Curve::P256),
        ("ec", 384) | ("ecdsa-sha2-nistp384", _) => KeyKind::Ec(Curve::P384),
        ("ec", 521) | ("ecdsa-sha2-nistp521", _) => KeyKind::Ec(Curve::P521),
        ("ed25519" | "ssh-ed25519", _) => KeyKind::Ed25519,
        ("rsa" | "ssh-rsa", _) => return bad("key_bits must be 2048, 3072, 4096 or 8192 for rsa"),
        ("ec", _) => return bad("key_bits must be 256, 384 or 521 for ec"),
        _ => return bad("key_type must be rsa, ec or ed25519"),
    })
}

/// A new key, in a format that `ssh` reads. It may take seconds.
pub(super) fn generate(kind: KeyKind) -> Result<(PublicKey, Zeroizing<String>), VaultError> {
    if kind != KeyKind::Ed25519 {
        let signer = Signer::of(PrivateKey::generate(kind)?)?;
        let (label, der) = signer.key.traditional()?;
        return Ok((signer.public, to_pem(label, &der).into()));
    }
    let seed = random(Ed25519PrivateKey::BYTE_SIZE);
    let key = Ed25519KeyPair::from_seed_unchecked(&seed).map_err(failed("generate a key"))?;
    let public = Signer::of(PrivateKey::Ed25519(key))?.public;
    let encode = || {
        let pair = Ed25519Keypair {
            public: *public.data.ed25519()?,
            private: Ed25519PrivateKey::try_from(&seed[..]).ok()?,
        };
        let key = ssh_key::PrivateKey::new(pair.into(), "").ok()?;
        key.to_openssh(LineEnding::LF).ok()
    };
    let text = encode().ok_or(()).map_err(failed("encode a key"))?;
    Ok((public, text))
}

impl Signer {
    /// Reads OpenSSH's format, PKCS #8, PKCS #1 or SEC 1. Checking an RSA key takes milliseconds.
    pub(super) fn parse(text: &str) -> Result<Self, VaultError> {
        let blocks = match text.len() <= TEXT_BYTES_MAX {
            true => from_pem(text)?,
            false => return bad("private_key is too long"),
        };
        Self::of(match blocks.iter().find(|it| it.0 != "EC PARAMETERS") {
            Some((label, bytes)) if label == "OPENSSH PRIVATE KEY" => from_openssh(bytes)?,
            Some(block) => PrivateKey::from_block(block)?,
            None => return bad("private_key is not in PEM"),
        })
    }

    fn of(key: PrivateKey) -> Result<Self, VaultError> {
        let public = key.public_key()?;
        let convert = || -> Option<KeyData> {
            Some(match key.kind() {
                KeyKind::Ed25519 => Ed25519PublicKey::try_from(public.bytes()).ok()?.into(),
                KeyKind::Ec(_) => EcdsaPublicKey::from_sec1_bytes(public.bytes()).ok()?.into(),
                KeyKind::Rsa(_) => {
                    let key = pkcs1::RsaPublicKey::from_der(public.bytes()).ok()?;
                    let [e, n] = [key.public_exponent, key.modulus].map(integer);
                    RsaPublicKey::new(e?, n?).ok()?.into()
                }
            })
        };
        let public = PublicKey::of(convert().ok_or(()).map_err(failed("encode a public key"))?)?;
        Ok(Self { public, key })
    }

    pub(super) fn kind(&self) -> KeyKind {
        self.key.kind()
    }

    /// A signature in the wire format. Only an RSA key has a choice of its hash.
    pub(super) fn sign(&self, rsa_hash: Hash, message: &[u8]) -> Result<Vec<u8>, VaultError> {
        let algorithm = self.public.data.algorithm();
        let (name, hash) = match self.kind() {
            KeyKind::Rsa(_) if rsa_hash == Hash::Sha512 => ("rsa-sha2-512", Hash::Sha512),
            KeyKind::Rsa(_) => ("rsa-sha2-256", Hash::Sha256),
            KeyKind::Ec(curve) => (algorithm.as_str(), curve.hash()),
            KeyKind::Ed25519 => (algorithm.as_str(), Hash::Sha512),
        };
        let signature = self.key.sign(Scheme { hash, pss: None }, message)?;
        let encode = || {
            let mut encoded = name.encode_vec().ok()?;
            if let KeyKind::Ec(_) = self.kind() {
                let numbers = <[UintRef<'_>; 2]>::from_der(&signature).ok()?;
                let [r, s] = numbers.map(|it| integer(it)?.encode_vec().ok());
                [r?, s?].concat().encode(&mut encoded).ok()?;
            } else {
                signature.encode(&mut encoded).ok()?;
            }
            Some(encoded)
        };
        encode().ok_or(()).map_err(failed("encode a signature"))
    }
}

fn integer(number: UintRef<'_>) -> Option<Mpint> {
    Mpint::from_bytes(number.as_bytes()).ok()
}

fn from_openssh(bytes: &[u8]) -> Result<PrivateKey, VaultError> {
    let key = ssh_key::PrivateKey::from_bytes(bytes)
        .or_else(|error| bad(format!("failed to parse private_key: {error}")))?;
    let converted = match key.key_data() {
        KeypairData::Encrypted(_) => {
            return bad("private_key has a passphrase: remove it with `ssh-keygen -p`");
        }
        KeypairData::Rsa(pair) => pkcs1_of(pair).and_then(|der| PrivateKey::from_der(&der).ok()),
        KeypairData::Ecdsa(pair) => {
            let curve = curve_of(pair.curve());
            let (private, public) = (pair.private_key_bytes(), pair.public_key_bytes());
            let key =
                EcdsaKeyPair::from_private_key_and_public_key(curve.signing(), private, public);
            key.ok().map(|key| PrivateKey::Ec(curve, key))
        }
        KeypairData::Ed25519(pair) => {
            let (seed, public) = (pair.private.as_ref(), pair.public.as_ref());
            let key = Ed25519KeyPair::from_seed_and_public_key(seed, public);
            key.ok().map(PrivateKey::Ed25519)
        }
        _ => None,
    };
    let refusal = "private_key is not RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";
    converted.map_or_else(|| bad(refusal), Ok)
}

/// OpenSSH leaves out the two exponents for the Chinese remainder theorem.
fn pkcs1_of(pair: &RsaKeypair) -> Option<Secret> {
    let (public, private) = (pair.public(), pair.private());
    let exponent = |prime: &Mpint| {
        let [d, prime] = [private.d(), prime].map(|it| BigUint::from_bytes_be(it.as_bytes()));
        (1 < prime.bits()).then(|| Secret::new((d % (prime - 1_u8)).to_bytes_be()))
    };
    let (first, second) = (exponent(private.p())?, exponent(private.q())?);
    let key = pkcs1::RsaPrivateKey {
        modulus: UintRef::new(public.n().as_bytes()).ok()?,
        public_exponent: UintRef::new(public.e().as_bytes()).ok()?,
        private_exponent: UintRef::new(private.d().as_bytes()).ok()?,
        prime1: UintRef::new(private.p().as_bytes()).ok()?,
        prime2: UintRef::new(private.q().as_bytes()).ok()?,
        exponent1: UintRef::new(&first).ok()?,
        exponent2: UintRef::new(&second).ok()?,
        coefficient: UintRef::new(private.iqmp().as_bytes()).ok()?,
        other_prime_infos: None,
    };
    der::Encode::to_der(&key).ok().map(Secret::new)
}
