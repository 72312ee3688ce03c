//! Private keys: generation, encodings and signing.

use aws_lc_rs::digest::{self, Digest};
use aws_lc_rs::encoding::{AsDer, EcPrivateKeyRfc5915Der, Pkcs8V1Der, PublicKeyX509Der};
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{
    self as sig, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, RsaKeyPair,
    RsaPssSaltLength, RsaSignatureEncoding,
};
use x509_cert::der::Decode as _;

use super::{ENCRYPTED, Hash, PublicKey, Secret, failed};
use crate::logical::{VaultError, bad};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyKind {
    /// With this many bits.
    Rsa(usize),
    Ec(Curve),
    Ed25519,
}

/// How to sign. Only RSA keys use `pss`, and Ed25519 keys use neither field.
#[derive(Clone, Copy)]
pub(crate) struct Scheme {
    pub(crate) hash: Hash,
    pub(crate) pss: Option<RsaPssSaltLength>,
}

pub(crate) enum PrivateKey {
    Rsa(RsaKeyPair),
    Ec(Curve, EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl Curve {
    pub(crate) const ALL: [Self; 3] = [Self::P256, Self::P384, Self::P521];

    pub(crate) fn bits(self) -> usize {
        match self {
            Self::P256 => 256,
            Self::P384 => 384,
            Self::P521 => 521,
        }
    }

    /// The length of a coordinate.
    pub(crate) fn bytes(self) -> usize {
        self.bits().div_ceil(8)
    }

    /// The hash of matching strength.
    pub(crate) fn hash(self) -> Hash {
        match self {
            Self::P256 => Hash::Sha256,
            Self::P384 => Hash::Sha384,
            Self::P521 => Hash::Sha512,
        }
    }

    pub(crate) fn signing(self) -> &'static EcdsaSigningAlgorithm {
        match self {
            Self::P256 => &sig::ECDSA_P256_SHA256_ASN1_SIGNING,
            Self::P384 => &sig::ECDSA_P384_SHA384_ASN1_SIGNING,
            Self::P521 => &sig::ECDSA_P521_SHA512_ASN1_SIGNING,
        }
    }

    /// Any digest, as the number that ECDSA takes from it: its leftmost bits (FIPS 186-5, 6.4.1).
    /// aws-lc-rs accepts only digests with the length of the curve's own hash.
    pub(super) fn import(self, digest: &[u8]) -> Result<Digest, VaultError> {
        let algorithm = self.hash().algorithm().unwrap_or(&digest::SHA512);
        let length = algorithm.output_len();
        if self == Self::P521 && length < digest.len() {
            return bad(format!("a digest has at most {length} bytes"));
        }
        let digest = &digest[..digest.len().min(length)];
        let padded = [&vec![0; length - digest.len()], digest].concat();
        Digest::import_less_safe(&padded, algorithm).map_err(failed("import a digest"))
    }
}

impl PrivateKey {
    pub(crate) fn generate(kind: KeyKind) -> Result<Self, VaultError> {
        let generated = match kind {
            KeyKind::Rsa(2048) => RsaKeyPair::generate(KeySize::Rsa2048).map(Self::Rsa),
            KeyKind::Rsa(3072) => RsaKeyPair::generate(KeySize::Rsa3072).map(Self::Rsa),
            KeyKind::Rsa(4096) => RsaKeyPair::generate(KeySize::Rsa4096).map(Self::Rsa),
            KeyKind::Rsa(8192) => RsaKeyPair::generate(KeySize::Rsa8192).map(Self::Rsa),
            KeyKind::Rsa(bits) => {
                return bad(format!("unsupported bit length for RSA key: {bits}"));
            }
            KeyKind::Ec(curve) => {
                EcdsaKeyPair::generate(curve.signing()).map(|key| Self::Ec(curve, key))
            }
            KeyKind::Ed25519 => Ed25519KeyPair::generate().map(Self::Ed25519),
        };
        generated.map_err(failed("generate a key"))
    }

    /// Reads a PEM block. The error says what else it is.
    pub(crate) fn from_block((label, der): &(String, Secret)) -> Result<Self, VaultError> {
        match label.as_str() {
            ENCRYPTED => bad("the private key is encrypted: decrypt it first"),
            "OPENSSH PRIVATE KEY" => {
                bad("the private key is in OpenSSH's format: convert it to PKCS #8")
            }
            _ if label.contains("PUBLIC") || label.contains("CERTIFICATE") => {
                bad("expected a private key, not a public key, certificate or CSR")
            }
            _ => Self::from_der(der),
        }
    }

    /// Reads PKCS #8, PKCS #1 or SEC 1.
    pub(crate) fn from_der(der: &[u8]) -> Result<Self, VaultError> {
        let ec = |curve: Curve| {
            let key = EcdsaKeyPair::from_private_key_der(curve.signing(), der).ok()?;
            Some(Self::Ec(curve, key))
        };
        let rsa = || RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der));
        let ed25519 = || Ed25519KeyPair::from_pkcs8_maybe_unchecked(der);
        let key = (rsa().ok().map(Self::Rsa))
            .or_else(|| Curve::ALL.into_iter().find_map(ec))
            .or_else(|| ed25519().ok().map(Self::Ed25519));
        key.map_or_else(|| bad(UNSUPPORTED), Ok)
    }

    pub(crate) fn kind(&self) -> KeyKind {
        match self {
            Self::Rsa(key) => KeyKind::Rsa(8 * key.public_modulus_len()),
            Self::Ec(curve, _) => KeyKind::Ec(*curve),
            Self::Ed25519(_) => KeyKind::Ed25519,
        }
    }

    pub(crate) fn pkcs8(&self) -> Result<Secret, VaultError> {
        let of = |der: Pkcs8V1Der<'_>| der.as_ref().to_vec();
        let der = match self {
            Self::Rsa(key) => key.as_der().map(of),
            Self::Ec(_, key) => key.to_pkcs8v1().map(|der| der.as_ref().to_vec()),
            Self::Ed25519(key) => key.as_der().map(of),
        };
        der.map(Secret::new).map_err(failed("encode a key"))
    }

    /// The PEM label and the encoding that is usual for the key's type.
    pub(crate) fn traditional(&self) -> Result<(&'static str, Secret), VaultError> {
        match self {
            Self::Rsa(_) => {
                let der = self.pkcs8()?;
                let info = pkcs8::PrivateKeyInfo::from_der(&der).map_err(failed("encode a key"))?;
                Ok(("RSA PRIVATE KEY", info.private_key.to_vec().into()))
            }
            Self::Ec(_, key) => {
                let der: EcPrivateKeyRfc5915Der<'_> =
                    key.private_key().as_der().map_err(failed("encode a key"))?;
                Ok(("EC PRIVATE KEY", der.as_ref().to_vec().into()))
            }
            Self::Ed25519(_) => Ok(("PRIVATE KEY", self.pkcs8()?)),
        }
    }

    pub(crate) fn public_key(&self) -> Result<PublicKey, VaultError> {
        let der: Result<PublicKeyX509Der<'_>, _> = match self {
            Self::Rsa(key) => key.public_key().as_der(),
            Self::Ec(_, key) => key.public_key().as_der(),
            Self::Ed25519(key) => key.public_key().as_der(),
        };
        PublicKey::from_der(der.map_err(failed("encode a public key"))?.as_ref())
    }

    pub(crate) fn sign(&self, scheme: Scheme, message: &[u8]) -> Result<Vec<u8>, VaultError> {
        match self {
            Self::Ed25519(_) => self.sign_prehashed(scheme, message),
            _ => self.sign_prehashed(scheme, &scheme.hash.digest(message)),
        }
    }

    /// An Ed25519 key takes `digest` as its message. An ECDSA signature is in ASN.1.
    pub(crate) fn sign_prehashed(
        &self,
        scheme: Scheme,
        digest: &[u8],
    ) -> Result<Vec<u8>, VaultError> {
        let signature = match self {
            Self::Rsa(key) => {
                let (encoding, digest) = (scheme.rsa_encoding()?, scheme.import(digest)?);
                let mut signature = vec![0; key.public_modulus_len()];
                let signed = key.sign_digest(encoding, &digest, &mut signature);
                return signed.map(|()| signature).map_err(failed("sign"));
            }
            Self::Ec(curve, key) => key.sign_digest(&curve.import(digest)?),
            Self::Ed25519(key) => key.try_sign(digest),
        };
        Ok(signature.map_err(failed("sign"))?.as_ref().to_vec())
    }
}

const UNSUPPORTED: &str =
    "the private key is not RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";
pub(super) const RSA_HASHES: &str =
    "Holdfast supports only sha2-256, sha2-384 and sha2-512 for RSA";

impl Scheme {
    pub(super) fn import(self, digest: &[u8]) -> Result<Digest, VaultError> {
        let algorithm = self.hash.algorithm().map_or_else(|| bad(RSA_HASHES), Ok)?;
        Digest::import_less_safe(digest, algorithm)
            .map_err(|_| VaultError::Internal("the input is not a digest of that hash".to_owned()))
    }

    /// The library wants a static value, so only the two usual salt lengths can sign.
    fn rsa_encoding(self) -> Result<&'static RsaSignatureEncoding, VaultError> {
        const MAX: RsaPssSaltLength = RsaPssSaltLength::Max;
        static ENCODINGS: [[RsaSignatureEncoding; 3]; 3] = [
            [
                sig::RSA_PKCS1_SHA256,
                sig::RSA_PKCS1_SHA384,
                sig::RSA_PKCS1_SHA512,
            ],
            [
                sig::RSA_PSS_SHA256,
                sig::RSA_PSS_SHA384,
                sig::RSA_PSS_SHA512,
            ],
            [
                sig::RSA_PSS_SHA256.with_pss_salt_length(MAX),
                sig::RSA_PSS_SHA384.with_pss_salt_length(MAX),
                sig::RSA_PSS_SHA512.with_pss_salt_length(MAX),
            ],
        ];
        let hashes = [Hash::Sha256, Hash::Sha384, Hash::Sha512];
        let Some(hash) = hashes.iter().position(|hash| *hash == self.hash) else {
            return bad(RSA_HASHES);
        };
        let padding = match self.pss {
            None => 0,
            Some(RsaPssSaltLength::Digest) => 1,
            Some(RsaPssSaltLength::Custom(salt)) if usize::from(salt) == 32 + 16 * hash => 1,
            Some(MAX) => 2,
            Some(_) => return bad("Holdfast signs only with the salt_length auto or hash"),
        };
        Ok(&ENCODINGS[padding][hash])
    }
}
