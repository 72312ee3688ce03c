//! Batch tokens: nothing is stored, the token is its own entry, encrypted like
//! one and bound to no path. So none can be renewed, or revoked except with its key.
//!
//! Source: `TokenEntry` of OpenBao's plugin protocol.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use prost::Message;
use zeroize::Zeroizing;

use super::{TYPE_BATCH, TokenEntry, Zeroized};
use crate::barrier::{Barrier, envelope};

/// Longer than any that fits into a request's headers.
const BYTES_MAX: usize = 64 << 10;

#[derive(Clone, PartialEq, Message)]
struct Sealed {
    #[prost(string, tag = "3")]
    parent: String,
    #[prost(string, repeated, tag = "4")]
    policies: Vec<String>,
    #[prost(string, tag = "5")]
    path: String,
    #[prost(btree_map = "string, string", tag = "6")]
    meta: BTreeMap<String, String>,
    #[prost(string, tag = "7")]
    display_name: String,
    #[prost(int64, tag = "9")]
    creation_time: i64,
    #[prost(int64, tag = "10")]
    ttl: i64,
    #[prost(string, tag = "12")]
    role: String,
    #[prost(string, tag = "14")]
    entity_id: String,
    #[prost(string, repeated, tag = "15")]
    bound_cidrs: Vec<String>,
    #[prost(string, tag = "16")]
    namespace_id: String,
    #[prost(uint32, tag = "18")]
    kind: u32,
    #[prost(string, tag = "20")]
    inline_policy: String,
    #[prost(bool, tag = "21")]
    no_identity_policies: bool,
}

/// The text of a token with this entry.
pub(super) fn seal(barrier: &Barrier, entry: &TokenEntry) -> Zeroizing<String> {
    let sealed = Sealed {
        parent: entry.parent.as_str().to_owned(),
        policies: entry.policies.clone().unwrap_or_default(),
        path: entry.path.clone(),
        meta: entry.meta.clone().unwrap_or_default(),
        display_name: entry.display_name.clone(),
        creation_time: entry.creation_time,
        ttl: entry.ttl,
        role: entry.role.clone(),
        entity_id: entry.entity_id.clone(),
        bound_cidrs: entry.cidrs().to_vec(),
        namespace_id: entry.namespace_id.clone(),
        kind: u32::from(TYPE_BATCH),
        inline_policy: String::new(),
        no_identity_policies: entry.no_identity_policies,
    };
    let plaintext = Zeroizing::new(sealed.encode_to_vec());
    let text = BASE64.encode(barrier.encrypt("", &plaintext));
    Zeroizing::new(format!("b.{text}"))
}

/// The entry that a token is; `None` unless this barrier's keys made it.
pub(super) fn open(barrier: &Barrier, token: &str) -> Option<TokenEntry> {
    let text = token.strip_prefix("b.").or(token.strip_prefix("hvb."))?;
    if BYTES_MAX < text.len() {
        return None;
    }
    let ciphertext = BASE64.decode(text).ok()?;
    if envelope::term("", &ciphertext).ok()? < barrier.keyring().batch_tokens.term_min {
        return None;
    }
    let plaintext = barrier.decrypt("", &ciphertext).ok()?;
    let sealed = Sealed::decode(plaintext.as_slice()).ok()?;
    if sealed.kind != u32::from(TYPE_BATCH) {
        return None;
    }
    Some(TokenEntry {
        kind: TYPE_BATCH,
        id: Zeroized::of(token),
        parent: Zeroized(Zeroizing::new(sealed.parent)),
        policies: Some(sealed.policies),
        inline_policy: sealed.inline_policy,
        no_identity_policies: sealed.no_identity_policies,
        path: sealed.path,
        meta: Some(sealed.meta).filter(|meta| !meta.is_empty()),
        display_name: sealed.display_name,
        creation_time: sealed.creation_time,
        ttl: sealed.ttl,
        role: sealed.role,
        entity_id: sealed.entity_id,
        bound_cidrs: Some(sealed.bound_cidrs),
        namespace_id: sealed.namespace_id,
        ..TokenEntry::default()
    })
}
