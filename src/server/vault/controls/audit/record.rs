//! One line of the audit log, in Vault's JSON format.

use std::time::SystemTime;

use aws_lc_rs::hmac;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use super::options::Format;
use crate::vault::{hex_after, rfc3339};

/// A record with its secrets still in plaintext. Each device hashes them with its own key.
#[derive(Clone, Default)]
pub(crate) struct Record {
    pub(crate) entry: Value,
    /// Keys whose strings are not hashed.
    pub(crate) plain_request_keys: Vec<String>,
    pub(crate) plain_response_keys: Vec<String>,
    pub(crate) plain_headers: Vec<String>,
}

/// What a value is in a record, which decides how it is written.
#[derive(Clone, Copy)]
enum Part<'a> {
    Record,
    Auth,
    Request,
    Response,
    WrapInfo,
    /// The data of a list response whose keys are replaced by their number.
    ElidedList,
    Count,
    Plain,
    /// Strings are hashed unless their nearest key is in the list.
    Hashed(&'a [String]),
    /// The value of such a key.
    Exempt(&'a [String]),
}

/// A value as one device writes it.
#[derive(Clone, Copy)]
struct Rendered<'a> {
    value: &'a Value,
    part: Part<'a>,
    record: &'a Record,
    format: &'a Format,
    key: &'a hmac::Key,
}

impl Record {
    pub(super) fn render(&self, format: &Format, key: &hmac::Key) -> String {
        let rendered = Rendered {
            value: &self.entry,
            part: Part::Record,
            record: self,
            format,
            key,
        };
        let json = serde_json::to_string(&rendered).expect("JSON values always encode");
        [&format.prefix, &json, "\n"].concat()
    }

    /// Whether rendering takes long enough to hold up other requests on the same thread.
    pub(super) fn is_large(&self) -> bool {
        const VALUES_MAX: usize = 256;
        const BYTES_PER_VALUE: usize = 256;
        fn spend(budget: usize, value: &Value) -> Option<usize> {
            let budget = budget.checked_sub(1)?;
            match value {
                Value::String(text) => budget.checked_sub(text.len() / BYTES_PER_VALUE),
                Value::Array(items) => items.iter().try_fold(budget, spend),
                Value::Object(fields) => fields.iter().try_fold(budget, |left, (name, field)| {
                    spend(left.checked_sub(name.len() / BYTES_PER_VALUE)?, field)
                }),
                _ => Some(budget),
            }
        }
        spend(VALUES_MAX, &self.entry).is_none()
    }
}

impl<'a> Rendered<'a> {
    /// What the field `name` of an object is.
    fn part_of(&self, part: Part<'a>, name: &str) -> Part<'a> {
        let (record, format) = (self.record, self.format);
        let secret = |plain| match format.log_raw {
            true => Part::Plain,
            false => Part::Hashed(plain),
        };
        let is_list = || {
            matches!(
                record.entry["request"]["operation"].as_str(),
                Some("list" | "scan")
            )
        };
        match (part, name) {
            (Part::Record | Part::Response, "auth") => Part::Auth,
            (Part::Record, "request") => Part::Request,
            (Part::Record, "response") => Part::Response,
            (Part::Request, "headers") => Part::Hashed(&record.plain_headers),
            (Part::Request, "data") => secret(&record.plain_request_keys),
            (Part::Response, "data") if format.elide_list_responses && is_list() => {
                Part::ElidedList
            }
            (Part::Response, "data") => secret(&record.plain_response_keys),
            (Part::Response, "wrap_info") => Part::WrapInfo,
            (Part::ElidedList, "keys" | "key_info") => Part::Count,
            (Part::ElidedList, _) => self.part_of(secret(&record.plain_response_keys), name),
            (Part::Auth | Part::Request, "client_token") | (Part::WrapInfo, "token") => secret(&[]),
            (Part::Auth, "accessor")
            | (Part::Request, "client_token_accessor")
            | (Part::WrapInfo, "accessor" | "wrapped_accessor")
                if format.hmac_accessor =>
            {
                secret(&[])
            }
            (Part::Hashed(plain) | Part::Exempt(plain), _) => {
                match plain.iter().any(|key| key == name) {
                    true => Part::Exempt(plain),
                    false => Part::Hashed(plain),
                }
            }
            _ => Part::Plain,
        }
    }
}

impl Serialize for Rendered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.part, self.value) {
            (Part::Plain, value) => value.serialize(serializer),
            (Part::Count, value) => length(value).serialize(serializer),
            (Part::Hashed(_), Value::String(text)) => hash(self.key, text).serialize(serializer),
            (_, Value::Array(items)) => {
                serializer.collect_seq(items.iter().map(|value| Self { value, ..*self }))
            }
            (part, Value::Object(fields)) => {
                let mut object = serializer.serialize_map(None)?;
                if let Part::Record = part {
                    object.serialize_entry("time", &rfc3339(SystemTime::now()))?;
                }
                let omits_empty = matches!(
                    part,
                    Part::Record | Part::Auth | Part::Request | Part::Response
                );
                for (name, value) in fields {
                    if !(omits_empty && is_empty(value)) {
                        let part = match self.part_of(part, name) {
                            Part::Hashed(_) if is_timestamp(name, value) => Part::Plain,
                            part => part,
                        };
                        object.serialize_entry(
                            name,
                            &Self {
                                value,
                                part,
                                ..*self
                            },
                        )?;
                    }
                }
                object.end()
            }
            (_, value) => value.serialize(serializer),
        }
    }
}

/// OpenBao shows every timestamp. One under another name could be a secret, so it is hashed.
fn is_timestamp(name: &str, value: &Value) -> bool {
    let parses = |text| chrono::DateTime::parse_from_rfc3339(text).is_ok();
    name.ends_with("_time") && value.as_str().is_some_and(parses)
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
    hex_after("hmac-sha256:", hmac::sign(key, text.as_bytes()).as_ref())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rendered(entry: &Value, log_raw: bool, hmac_accessor: bool) -> Value {
        let record = Record {
            entry: entry.clone(),
            plain_request_keys: vec!["asked".into()],
            plain_response_keys: vec!["told".into()],
            plain_headers: vec!["agent".into()],
        };
        let format = Format {
            prefix: String::new(),
            log_raw,
            hmac_accessor,
            elide_list_responses: true,
        };
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"salt");
        let line = record.render(&format, &key).replace(&hash(&key, "s"), "#");
        let mut written: Value = serde_json::from_str(&line).unwrap();
        assert!(written.as_object_mut().unwrap().remove("time").is_some());
        written
    }

    /// A record with these texts in place of its secrets, accessors and hashed headers.
    fn entry(secret: &str, accessor: &str, header: &str) -> Value {
        let auth =
            json!({"client_token": secret, "accessor": accessor, "metadata": {"token": "s"}});
        let data = |plain: &str, other: &str| {
            json!({
                plain: ["s", {"inner": secret}],
                other: secret,
                "keys": [secret],
                "auth": {"empty": null, "number": 0, "list": [[secret]], plain: "s"},
            })
        };
        json!({
            "auth": auth,
            "request": {
                "operation": "read",
                "client_token": secret,
                "client_token_accessor": accessor,
                "headers": {"agent": ["s"], "cookie": [header]},
                "data": data("asked", "told"),
            },
            "response": {
                "auth": auth,
                "data": data("told", "asked"),
                "wrap_info": {"token": secret, "accessor": accessor, "wrapped_accessor": accessor},
            },
        })
    }

    #[test]
    fn options_decide_what_is_hashed() {
        let plain = entry("s", "s", "s");
        assert_eq!(rendered(&plain, false, true), entry("#", "#", "#"));
        assert_eq!(rendered(&plain, false, false), entry("#", "s", "#"));
        assert_eq!(rendered(&plain, true, true), entry("s", "s", "#"));
    }

    #[test]
    fn lists_are_counted_and_empty_fields_omitted() {
        let data = json!({"keys": ["s", "s"], "key_info": {"s": {}}, "next": "s", "told": "s"});
        let entry = json!({
            "error": null,
            "request": {"operation": "list", "path": "", "wrap_ttl": 0, "data": {}},
            "response": {"data": data, "warnings": []},
        });
        let expected = json!({
            "request": {"operation": "list"},
            "response": {"data": {"keys": 2, "key_info": 1, "next": "#", "told": "s"}},
        });
        assert_eq!(rendered(&entry, false, true), expected);
    }

    #[test]
    fn many_values_or_long_texts_make_a_record_large() {
        let is_large = |entry| {
            Record {
                entry,
                ..Record::default()
            }
            .is_large()
        };
        let long = "x".repeat(100_000);
        assert!(!is_large(entry("s", "s", "s")));
        assert!(is_large(json!({"data": vec![1; 1000]})));
        assert!(is_large(json!([long])));
        assert!(is_large(json!({long: 1})));
    }
}
