//! One line of the audit log, in Vault's JSON format.

use std::time::SystemTime;

use aws_lc_rs::hmac;
use serde_json::{Value, json};

use super::options::Format;
use crate::vault::rfc3339;

const TOKENS: [&str; 4] = [
    "/auth/client_token",
    "/request/client_token",
    "/response/auth/client_token",
    "/response/wrap_info/token",
];
const ACCESSORS: [&str; 5] = [
    "/auth/accessor",
    "/request/client_token_accessor",
    "/response/auth/accessor",
    "/response/wrap_info/accessor",
    "/response/wrap_info/wrapped_accessor",
];

/// A record with its secrets still in plaintext. Each device hashes them with its own key.
#[derive(Clone, Default)]
pub(in crate::vault) struct Record {
    pub(in crate::vault) entry: Value,
    /// Keys whose strings are not hashed.
    pub(in crate::vault) plain_request_keys: Vec<String>,
    pub(in crate::vault) plain_response_keys: Vec<String>,
    pub(in crate::vault) plain_headers: Vec<String>,
}

impl Record {
    pub(super) fn render(&self, format: &Format, key: &hmac::Key) -> String {
        let mut entry = self.entry.clone();
        entry["time"] = json!(rfc3339(SystemTime::now()));
        for part in ["/auth", "/request", "/response/auth", "/response", ""] {
            if let Some(Value::Object(fields)) = entry.pointer_mut(part) {
                fields.retain(|name, value| name == "response" || !is_empty(value));
            }
        }
        if format.elide_list_responses
            && matches!(
                entry["request"]["operation"].as_str(),
                Some("list" | "scan")
            )
        {
            for part in ["/response/data/keys", "/response/data/key_info"] {
                if let Some(value) = entry.pointer_mut(part) {
                    *value = json!(length(value));
                }
            }
        }
        let mut hide = |part: &str, plain: &[String]| {
            if let Some(value) = entry.pointer_mut(part) {
                hash_strings(value, key, plain, false);
            }
        };
        hide("/request/headers", &self.plain_headers);
        if !format.log_raw {
            hide("/request/data", &self.plain_request_keys);
            hide("/response/data", &self.plain_response_keys);
            for part in TOKENS
                .iter()
                .chain(ACCESSORS.iter().filter(|_| format.hmac_accessor))
            {
                hide(part, &[]);
            }
        }
        format!("{}{entry}\n", format.prefix)
    }
}

fn length(value: &Value) -> Option<usize> {
    value
        .as_array()
        .map(Vec::len)
        .or(value.as_object().map(serde_json::Map::len))
}

/// What Go's `omitempty` leaves out.
fn is_empty(value: &Value) -> bool {
    value.is_null() || *value == "" || *value == 0 || length(value) == Some(0)
}

pub(super) fn hash(key: &hmac::Key, text: &str) -> String {
    format!(
        "hmac-sha256:{}",
        hex::encode(hmac::sign(key, text.as_bytes()))
    )
}

/// Hashes every string whose nearest key is not in `plain`.
fn hash_strings(value: &mut Value, key: &hmac::Key, plain: &[String], is_plain: bool) {
    match value {
        Value::String(text) if !is_plain => *text = hash(key, text),
        Value::Array(items) => {
            for item in items {
                hash_strings(item, key, plain, is_plain);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                hash_strings(field, key, plain, plain.contains(name));
            }
        }
        _ => {}
    }
}
