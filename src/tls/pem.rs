//! Certificates and private keys in PEM text. Errors never quote the text.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The certificates in `text`, in order; there may be none.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed = files(text).flat_map(CertificateDer::pem_slice_iter);
    let parsed: Result<_, _> = parsed.collect();
    parsed.map_err(|_| "malformed PEM".to_owned())
}

/// The first private key in `text`.
pub fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, String> {
    let key = files(text).find_map(|file| PrivateKeyDer::from_pem_slice(file).ok());
    let is_encrypted = ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"]
        .iter()
        .any(|mark| text.contains(mark));
    match key {
        _ if is_encrypted => {
            Err("the private key is encrypted: remove its passphrase with `openssl pkey`".into())
        }
        key => key.ok_or_else(|| "no private key in PEM format".into()),
    }
}

/// A bundle that was concatenated from Windows files has a byte order mark before each.
fn files(text: &str) -> impl Iterator<Item = &[u8]> {
    text.split('\u{feff}').map(str::as_bytes)
}
