//! Vault's server-side consistent tokens: the stored token inside a signed envelope.
//!
//! The envelope also names the log index that a standby must reach before it serves
//! the token. Reads here are linearizable, so that index is not needed.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use prost::Message;
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::TOKEN_BYTES_MAX;
use crate::vault::VaultError;
use crate::vault::storage::{INDEX_HEADER_KEY, Session};

#[derive(Message, ZeroizeOnDrop)]
struct Envelope {
    #[prost(bytes, tag = "2")]
    signature: Vec<u8>,
    #[prost(bytes, tag = "3")]
    content: Vec<u8>,
}

#[derive(Message)]
struct Content {
    #[prost(string, tag = "1")]
    token: String,
}

/// The stored token inside `text`; `None` unless this cluster signed it.
pub(super) async fn open(
    session: &Session,
    text: &str,
) -> Result<Option<Zeroizing<String>>, VaultError> {
    let Some(envelope) = decode(text) else {
        return Ok(None);
    };
    let Some(key) = session.value(INDEX_HEADER_KEY).await? else {
        return Ok(None);
    };
    let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
    if hmac::verify(&key, &envelope.content, &envelope.signature).is_err() {
        return Ok(None);
    }
    let content = Content::decode(envelope.content.as_slice()).ok();
    Ok(content.map(|content| Zeroizing::new(content.token)))
}

fn decode(text: &str) -> Option<Envelope> {
    let text = text
        .strip_prefix("hvs.")
        .filter(|text| text.len() <= TOKEN_BYTES_MAX)?;
    Envelope::decode(Zeroizing::new(BASE64.decode(text).ok()?).as_slice()).ok()
}
