//! The hash functions that clients can name.

use aws_lc_rs::{digest, hmac as aws_hmac};
use hmac::{KeyInit as _, Mac as _, SimpleHmac};
use sha3::{Digest as _, Sha3_224, Sha3_256, Sha3_384, Sha3_512};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha1,
    Sha224,
    Sha256,
    Sha384,
    Sha512,
    Sha3_224,
    Sha3_256,
    Sha3_384,
    Sha3_512,
}

impl Hash {
    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "sha1" => Self::Sha1,
            "sha2-224" => Self::Sha224,
            "sha2-256" => Self::Sha256,
            "sha2-384" => Self::Sha384,
            "sha2-512" => Self::Sha512,
            "sha3-224" => Self::Sha3_224,
            "sha3-256" => Self::Sha3_256,
            "sha3-384" => Self::Sha3_384,
            "sha3-512" => Self::Sha3_512,
            _ => return None,
        })
    }

    /// `None` for the one that aws-lc-rs lacks.
    pub(super) fn algorithm(self) -> Option<&'static digest::Algorithm> {
        Some(match self {
            Self::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha224 => &digest::SHA224,
            Self::Sha256 => &digest::SHA256,
            Self::Sha384 => &digest::SHA384,
            Self::Sha512 => &digest::SHA512,
            Self::Sha3_224 => return None,
            Self::Sha3_256 => &digest::SHA3_256,
            Self::Sha3_384 => &digest::SHA3_384,
            Self::Sha3_512 => &digest::SHA3_512,
        })
    }

    pub(crate) fn digest(self, input: &[u8]) -> Vec<u8> {
        match self.algorithm() {
            Some(algorithm) => digest::digest(algorithm, input).as_ref().to_vec(),
            None => Sha3_224::digest(input).to_vec(),
        }
    }

    pub(crate) fn hmac(self, key: &[u8], input: &[u8]) -> Vec<u8> {
        macro_rules! sha3 {
            ($hash:ty) => {{
                let mac = SimpleHmac::<$hash>::new_from_slice(key).expect("any length is valid");
                return mac.chain_update(input).finalize().into_bytes().to_vec();
            }};
        }
        let algorithm = match self {
            Self::Sha1 => aws_hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha224 => aws_hmac::HMAC_SHA224,
            Self::Sha256 => aws_hmac::HMAC_SHA256,
            Self::Sha384 => aws_hmac::HMAC_SHA384,
            Self::Sha512 => aws_hmac::HMAC_SHA512,
            Self::Sha3_224 => sha3!(Sha3_224),
            Self::Sha3_256 => sha3!(Sha3_256),
            Self::Sha3_384 => sha3!(Sha3_384),
            Self::Sha3_512 => sha3!(Sha3_512),
        };
        let tag = aws_hmac::sign(&aws_hmac::Key::new(algorithm, key), input);
        tag.as_ref().to_vec()
    }
}
