//! `hash` and `random`, which use no key.

use serde_json::json;

use super::encryption::decoded;
use super::signing::hash_of;
use crate::crypto::{self, Hash, to_base64};
use crate::logical::{Context, Response, VaultError, bad, data, object};

const RANDOM_BYTES_MAX: i64 = 128 << 10;

pub(super) async fn hash(cx: Context) -> Result<Response, VaultError> {
    let hash = hash_of(&cx, "algorithm")?;
    if !cx.fields().has("input") {
        return bad("input missing");
    } else if hash == Hash::Sha1 {
        return bad("unsupported algorithm sha1");
    }
    let sum = hash.digest(&decoded(cx.fields(), "input")?);
    Ok(data(object(json!({"sum": encoded(&cx, &sum, "hex")?}))))
}

/// The path names a source, a count, or both.
pub(super) async fn random(cx: Context) -> Result<Response, VaultError> {
    let mut count = match cx.fields().has("bytes") {
        true => cx.fields().integer("bytes")?,
        false => 32,
    };
    for part in cx.param("options").split('/') {
        if !["", "platform", "seal", "all"].contains(&part) {
            count = part
                .parse()
                .or_else(|_| bad("the source must be platform, seal or all"))?;
        }
    }
    if !(1..=RANDOM_BYTES_MAX).contains(&count) {
        return bad(format!("'bytes' must be between 1 and {RANDOM_BYTES_MAX}"));
    }
    let bytes = encoded(&cx, &crypto::random(count as usize), "base64")?;
    Ok(data(object(json!({"random_bytes": bytes}))))
}

fn encoded(cx: &Context, bytes: &[u8], default: &str) -> Result<String, VaultError> {
    let format = cx.fields().text("format")?;
    match if format.is_empty() { default } else { &format } {
        "hex" => Ok(hex::encode(bytes)),
        "base64" => Ok(to_base64(bytes)),
        _ => bad(format!(
            "unsupported encoding format {format}; must be \"hex\" or \"base64\""
        )),
    }
}
