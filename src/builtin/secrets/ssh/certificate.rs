//! Signs and verifies a certificate (OpenSSH's `PROTOCOL.certkeys`).
//!
//! The builder of `ssh-key` is not used, because with debug assertions it verifies each signature
//! with a second provider of cryptography.

use aws_lc_rs::signature::{self as sig, RsaPublicKeyComponents, UnparsedPublicKey};
use ssh_key::Mpint;
use ssh_key::certificate::{Certificate, OptionsMap};
use ssh_key::encoding::{self, Decode as _, Decoder, Encode as _};
use ssh_key::public::KeyData;

use super::keys::{PublicKey, Signer, curve_of, verification};
use crate::crypto::{Hash, failed, random, to_base64};
use crate::logical::VaultError;

/// What a certificate says about a key. Its times are seconds since 1970.
pub(super) struct Content {
    pub(super) serial: u64,
    pub(super) is_host: bool,
    pub(super) key_id: String,
    pub(super) principals: Vec<String>,
    pub(super) valid_after: u64,
    pub(super) valid_before: u64,
    pub(super) critical_options: OptionsMap,
    pub(super) extensions: OptionsMap,
}

impl Content {
    /// The text of a `-cert.pub` file.
    pub(super) fn sign(
        &self,
        key: &PublicKey,
        signer: &Signer,
        rsa_hash: Hash,
    ) -> Result<String, VaultError> {
        let name = key.data.algorithm().to_certificate_type();
        let encoded = self.encode(&name, key, &signer.public);
        let mut bytes = encoded.map_err(failed("encode a certificate"))?;
        let signature = signer.sign(rsa_hash, &bytes)?;
        (signature.encode(&mut bytes)).map_err(failed("encode a certificate"))?;
        Ok(format!("{name} {}\n", to_base64(bytes)))
    }

    fn encode(&self, name: &str, key: &PublicKey, issuer: &PublicKey) -> encoding::Result<Vec<u8>> {
        const NONCE_BYTES: usize = 32;
        const RESERVED: &str = "";
        let mut out = Vec::with_capacity(2048);
        name.encode(&mut out)?;
        random(NONCE_BYTES).encode(&mut out)?;
        out.extend(&key.blob[key.data.algorithm().as_str().encoded_len()?..]);
        self.serial.encode(&mut out)?;
        (1 + u32::from(self.is_host)).encode(&mut out)?;
        self.key_id.encode(&mut out)?;
        self.principals.encode(&mut out)?;
        self.valid_after.encode(&mut out)?;
        self.valid_before.encode(&mut out)?;
        self.critical_options.encode(&mut out)?;
        self.extensions.encode(&mut out)?;
        RESERVED.encode(&mut out)?;
        issuer.blob.encode(&mut out)?;
        Ok(out)
    }
}

/// Whether the key that `certificate` names has signed `blob`, from which it was parsed.
pub(super) fn is_authentic(certificate: &Certificate, blob: &[u8]) -> bool {
    let (signature, algorithm) = (certificate.signature(), certificate.signature().algorithm());
    let verify = || {
        let signed = &blob[..blob
            .len()
            .checked_sub(signature.encoded_len_prefixed().ok()?)?];
        let bytes = signature.as_bytes();
        match certificate.signature_key() {
            KeyData::Ed25519(key) => UnparsedPublicKey::new(&sig::ED25519, key.as_ref())
                .verify(signed, bytes)
                .ok(),
            KeyData::Rsa(key) => {
                let parameters = match algorithm.as_str() {
                    "rsa-sha2-512" => &sig::RSA_PKCS1_2048_8192_SHA512,
                    "rsa-sha2-256" => &sig::RSA_PKCS1_2048_8192_SHA256,
                    _ => &sig::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
                };
                let (n, e) = (key.n().as_bytes(), key.e().as_bytes());
                RsaPublicKeyComponents { n, e }
                    .verify(parameters, signed, bytes)
                    .ok()
            }
            KeyData::Ecdsa(key) => {
                let (curve, mut reader) = (curve_of(key.curve()), Decoder::from_bytes(bytes).ok()?);
                let mut padded = || {
                    let number = Mpint::decode(&mut reader).ok()?;
                    let zeros = curve.bytes().checked_sub(number.as_bytes().len())?;
                    Some([&vec![0; zeros], number.as_bytes()].concat())
                };
                let key = UnparsedPublicKey::new(verification(curve), key.as_sec1_bytes());
                key.verify(signed, &[padded()?, padded()?].concat()).ok()
            }
            _ => None,
        }
    };
    verify().is_some()
}
