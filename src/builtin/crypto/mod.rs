//! Keys, hashes and encodings that several backends share. aws-lc-rs does the cryptography.

mod hash;
mod private_key;
mod public_key;
pub(crate) mod x509;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use zeroize::Zeroizing;

use crate::logical::VaultError;
pub(crate) use hash::Hash;
pub(crate) use private_key::{Curve, KeyKind, PrivateKey, Scheme};
pub(crate) use public_key::PublicKey;

pub(crate) type Secret = Zeroizing<Vec<u8>>;

const ENCRYPTED: &str = "ENCRYPTED PRIVATE KEY";

/// As lenient as Go's decoder.
pub(crate) const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Ignores line breaks. The error names `field`, and quotes nothing.
pub(crate) fn from_base64(text: &str, field: &str) -> Result<Secret, VaultError> {
    // A search for one character is many times faster than one for a set.
    let decoded = match text.contains('\r') || text.contains('\n') {
        true => BASE64.decode(Zeroizing::new(text.replace(['\r', '\n'], ""))),
        false => BASE64.decode(text),
    };
    let invalid = |_| VaultError::BadRequest(format!("failed to base64-decode {field}"));
    decoded.map(Zeroizing::new).map_err(invalid)
}

pub(crate) fn to_base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64.encode(bytes)
}

pub(crate) fn random(count: usize) -> Secret {
    let mut bytes = Zeroizing::new(vec![0; count]);
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has a random generator");
    bytes
}

/// One PEM block, with a final line break.
pub(crate) fn to_pem(label: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), config)
}

/// The labels and contents of the PEM blocks in `text`.
pub(crate) fn from_pem(text: &str) -> Result<Vec<(String, Secret)>, VaultError> {
    // Clients turn the bytes of DER into replacement characters, or into base64 without the frame.
    if ["0\u{fffd}", "MII", "MIH", "MIG"]
        .iter()
        .any(|it| text.starts_with(it))
    {
        return crate::logical::bad("the data is in DER: convert it to PEM");
    }
    let invalid = |_| VaultError::BadRequest("failed to parse the PEM data".to_owned());
    let blocks = pem::parse_many(text).map_err(invalid)?.into_iter();
    let parts = |block: pem::Pem| {
        // The older form of an encrypted key has the label of a plain one.
        let is_encrypted = block.headers().get("DEK-Info").is_some();
        let label = if is_encrypted { ENCRYPTED } else { block.tag() };
        (label.to_owned(), block.into_contents().into())
    };
    Ok(blocks.map(parts).collect())
}

/// For an operation that fails only on a damaged key or a bug. The cause could reveal key material.
pub(crate) fn failed<E>(action: &'static str) -> impl Fn(E) -> VaultError {
    move |_| VaultError::Internal(format!("failed to {action}"))
}
