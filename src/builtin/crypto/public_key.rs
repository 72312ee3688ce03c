//! Public keys and the verification of signatures.

use aws_lc_rs::signature::{self as sig, UnparsedPublicKey, VerificationAlgorithm};
use num_bigint::BigUint;
use x509_cert::der::oid::db::{rfc5912, rfc8410};
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::spki::{ObjectIdentifier, SubjectPublicKeyInfoOwned};

use super::private_key::RSA_HASHES;
use super::{Curve, Hash, KeyKind, Scheme, failed};
use crate::logical::{VaultError, bad};

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PublicKey {
    pub(crate) info: SubjectPublicKeyInfoOwned,
    pub(crate) kind: KeyKind,
}

impl PublicKey {
    pub(crate) fn from_der(der: &[u8]) -> Result<Self, VaultError> {
        let info = SubjectPublicKeyInfoOwned::from_der(der);
        Self::of(&info.map_err(failed("parse a public key"))?)
    }

    pub(crate) fn of(info: &SubjectPublicKeyInfoOwned) -> Result<Self, VaultError> {
        let parameters = info.algorithm.parameters.as_ref();
        let curve = parameters.and_then(|it| it.decode_as::<ObjectIdentifier>().ok());
        let rsa_bits = || {
            let key = pkcs1::RsaPublicKey::from_der(info.subject_public_key.raw_bytes()).ok()?;
            let modulus = key.modulus.as_bytes();
            Some(8 * modulus.len() - modulus.first()?.leading_zeros() as usize)
        };
        let kind = match (info.algorithm.oid, curve) {
            (rfc5912::RSA_ENCRYPTION, _) => rsa_bits().map(KeyKind::Rsa),
            (rfc5912::ID_EC_PUBLIC_KEY, Some(rfc5912::SECP_256_R_1)) => {
                Some(KeyKind::Ec(Curve::P256))
            }
            (rfc5912::ID_EC_PUBLIC_KEY, Some(rfc5912::SECP_384_R_1)) => {
                Some(KeyKind::Ec(Curve::P384))
            }
            (rfc5912::ID_EC_PUBLIC_KEY, Some(rfc5912::SECP_521_R_1)) => {
                Some(KeyKind::Ec(Curve::P521))
            }
            (rfc8410::ID_ED_25519, _) => Some(KeyKind::Ed25519),
            _ => None,
        };
        let Some(kind) = kind else {
            return bad("the public key is not RSA, P-256, P-384, P-521 or Ed25519");
        };
        let info = info.clone();
        Ok(Self { info, kind })
    }

    pub(crate) fn to_der(&self) -> Result<Vec<u8>, VaultError> {
        self.info.to_der().map_err(failed("encode a public key"))
    }

    /// Without the algorithm.
    pub(crate) fn bytes(&self) -> &[u8] {
        self.info.subject_public_key.raw_bytes()
    }

    /// Fails for a key whose good signatures would all seem invalid.
    pub(crate) fn check_supported(&self) -> Result<(), VaultError> {
        match self.kind {
            KeyKind::Rsa(bits @ (..2048 | 8193..)) => bad(format!(
                "Holdfast does not support RSA keys of {bits} bits, only of 2048 to 8192"
            )),
            _ => Ok(()),
        }
    }

    /// The length of the salt, if `signature` is an RSA-PSS signature (RFC 8017, section 9.1.2).
    /// It verifies nothing: aws-lc-rs does that, but only for a given length.
    pub(crate) fn pss_salt_length(&self, hash: Hash, signature: &[u8]) -> Option<u16> {
        let key = pkcs1::RsaPublicKey::from_der(self.bytes()).ok()?;
        let [modulus, exponent] = [key.modulus, key.public_exponent].map(|it| it.as_bytes());
        self.check_supported()
            .ok()
            .filter(|()| signature.len() == modulus.len() && exponent.len() <= 8)?;
        let [modulus, exponent, signature] =
            [modulus, exponent, signature].map(BigUint::from_bytes_be);
        let bits = modulus.bits() as usize - 1;
        let message = signature.modpow(&exponent, &modulus).to_bytes_be();
        let message = [
            vec![0; bits.div_ceil(8).checked_sub(message.len())?],
            message,
        ]
        .concat();
        let seed_bytes = hash.digest(&[]).len();
        let (masked, seed) = message
            .split_last()?
            .1
            .split_at(message.len() - 1 - seed_bytes);
        let mask = (0_u32..).flat_map(|count| hash.digest(&[seed, &count.to_be_bytes()].concat()));
        let mut block = Vec::from_iter(masked.iter().zip(mask).map(|(byte, mask)| byte ^ mask));
        block[0] &= 0xff >> (8 * message.len() - bits);
        let separator = block.iter().position(|byte| *byte != 0)?;
        u16::try_from(block.len() - separator - 1).ok()
    }

    /// The counterpart of `PrivateKey::sign`.
    pub(crate) fn verify(
        &self,
        scheme: Scheme,
        message: &[u8],
        signature: &[u8],
    ) -> Result<bool, VaultError> {
        match self.kind {
            KeyKind::Ed25519 => self.verify_prehashed(scheme, message, signature),
            _ => self.verify_prehashed(scheme, &scheme.hash.digest(message), signature),
        }
    }

    pub(crate) fn verify_prehashed(
        &self,
        scheme: Scheme,
        digest: &[u8],
        signature: &[u8],
    ) -> Result<bool, VaultError> {
        let key = |algorithm| UnparsedPublicKey::new(algorithm, self.bytes());
        let curve = match self.kind {
            KeyKind::Ed25519 => return Ok(key(&sig::ED25519).verify(digest, signature).is_ok()),
            KeyKind::Rsa(_) => return self.verify_rsa(scheme, digest, signature),
            KeyKind::Ec(curve) => curve,
        };
        let algorithm: &'static dyn VerificationAlgorithm = match curve {
            Curve::P256 => &sig::ECDSA_P256_SHA256_ASN1,
            Curve::P384 => &sig::ECDSA_P384_SHA384_ASN1,
            Curve::P521 => &sig::ECDSA_P521_SHA512_ASN1,
        };
        let verified = key(algorithm).verify_digest(&curve.import(digest)?, signature);
        Ok(verified.is_ok())
    }

    fn verify_rsa(
        &self,
        scheme: Scheme,
        digest: &[u8],
        signature: &[u8],
    ) -> Result<bool, VaultError> {
        self.check_supported()?;
        let parameters = match (scheme.hash, scheme.pss) {
            (Hash::Sha1, None) => sig::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
            (Hash::Sha256, None) => sig::RSA_PKCS1_2048_8192_SHA256,
            (Hash::Sha384, None) => sig::RSA_PKCS1_2048_8192_SHA384,
            (Hash::Sha512, None) => sig::RSA_PKCS1_2048_8192_SHA512,
            (Hash::Sha256, Some(salt)) => sig::RSA_PSS_2048_8192_SHA256.with_pss_salt_length(salt),
            (Hash::Sha384, Some(salt)) => sig::RSA_PSS_2048_8192_SHA384.with_pss_salt_length(salt),
            (Hash::Sha512, Some(salt)) => sig::RSA_PSS_2048_8192_SHA512.with_pss_salt_length(salt),
            _ => return bad(RSA_HASHES),
        };
        let Ok(digest) = scheme.import(digest) else {
            return Ok(false);
        };
        Ok(parameters
            .verify_digest_sig(self.bytes(), &digest, signature)
            .is_ok())
    }
}
