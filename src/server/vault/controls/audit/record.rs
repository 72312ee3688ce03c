//! One line of the audit log, in Vault's JSON format.

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use aws_lc_rs::hmac;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;
use zeroize::Zeroizing;

use super::fields::Fields;
use super::options::Format;
use crate::vault::{hex_after, rfc3339};

/// A request with its secrets still in plaintext. Each device hashes them with its own key.
#[derive(Default)]
pub(crate) struct Record {
    /// The fields of `auth` and `request` that are never hashed, and those that describe the mount.
    pub(crate) auth: Fields,
    pub(crate) request: Fields,
    pub(crate) mount: Fields,
    /// The token as it was presented.
    pub(crate) token: Option<Zeroizing<String>>,
    /// Present exactly if the token is valid; empty for a batch token.
    pub(crate) accessor: Option<String>,
    pub(crate) headers: Value,
    pub(crate) data: Value,
    pub(crate) is_list: bool,
    /// Keys whose strings are not hashed.
    pub(crate) plain_request_keys: Vec<String>,
    pub(crate) plain_response_keys: Vec<String>,
    pub(crate) plain_headers: Vec<String>,
}

/// One line about a request.
pub(crate) struct Line {
    pub(crate) record: Arc<Record>,
    /// The fields of `response` but the mount's; `None` in the request's own line.
    pub(crate) response: Option<Value>,
    pub(crate) error: Option<String>,
}

/// The hashed fields of `auth` and `request` for one device. Both lines have the same.
#[derive(Default)]
pub(super) struct Hashes(OnceLock<[Fields; 2]>);

/// What a value is in a record, which decides how it is written.
#[derive(Clone, Copy)]
enum Part<'a> {
    Auth,
    WrapInfo,
    /// The data of a list response whose keys are replaced by their number.
    ElidedList(&'a [String]),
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
    format: &'a Format,
    key: &'a hmac::Key,
}

impl Line {
    pub(super) fn render(&self, format: &Format, key: &hmac::Key, hashes: &Hashes) -> Vec<u8> {
        let record = &*self.record;
        let rendered = |value, part| Rendered {
            value,
            part,
            format,
            key,
        };
        let [auth, request] = hashes.0.get_or_init(|| record.hashes(format, key));
        let mut line = Fields::with_capacity(2048);
        line.0.extend_from_slice(format.prefix.as_bytes());
        line.0.push(b'{');
        line.add("time", &rfc3339(SystemTime::now()));
        line.add(
            "type",
            self.response.as_ref().map_or("request", |_| "response"),
        );
        let issued = self.response.as_ref().map(|response| &response["auth"]);
        match issued.filter(|issued| issued.is_object() && record.accessor.is_none()) {
            Some(issued) => line.add("auth", &rendered(issued, Part::Auth)),
            None => line.add_object("auth", &[auth, &record.auth]),
        }
        line.add_object("request", &[&record.request, &record.mount, request]);
        if let Some(response) = &self.response {
            let plain = &record.plain_response_keys;
            let data = match format.elide_list_responses && record.is_list {
                true => Part::ElidedList(plain),
                false => secret(format, plain),
            };
            let mut fields = Fields::with_capacity(512);
            for (name, part) in [
                ("auth", Part::Auth),
                ("secret", Part::Plain),
                ("data", data),
                ("wrap_info", Part::WrapInfo),
                ("warnings", Part::Plain),
            ] {
                if let Some(value) = response.get(name) {
                    fields.add(name, &rendered(value, part));
                }
            }
            line.add_object("response", &[&record.mount, &fields]);
        }
        line.add("error", &self.error);
        line.close();
        line.0.push(b'\n');
        line.0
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
        let values = [&self.record.data, &self.record.headers].into_iter();
        values
            .chain(&self.response)
            .try_fold(VALUES_MAX, spend)
            .is_none()
    }
}

impl Record {
    fn hashes(&self, format: &Format, key: &hmac::Key) -> [Fields; 2] {
        let shown =
            |text: &str, is_secret: bool| match is_secret && !format.log_raw && !text.is_empty() {
                true => hash(key, text),
                false => text.to_owned(),
            };
        let token = self.token.as_ref().map(|token| shown(token, true));
        let accessor = self
            .accessor
            .as_ref()
            .map(|it| shown(it, format.hmac_accessor));
        let [mut auth, mut request] = [192, 512].map(Fields::with_capacity);
        if accessor.is_some() {
            auth.add("client_token", &token);
            auth.add("accessor", &accessor);
        }
        request.add("client_token", &token);
        request.add("client_token_accessor", &accessor);
        for (name, value, part) in [
            ("headers", &self.headers, Part::Hashed(&self.plain_headers)),
            ("data", &self.data, secret(format, &self.plain_request_keys)),
        ] {
            request.add(
                name,
                &Rendered {
                    value,
                    part,
                    format,
                    key,
                },
            );
        }
        [auth, request]
    }
}

fn secret<'a>(format: &Format, plain: &'a [String]) -> Part<'a> {
    match format.log_raw {
        true => Part::Plain,
        false => Part::Hashed(plain),
    }
}

impl<'a> Rendered<'a> {
    /// What the field `name` of an object is.
    fn part_of(&self, part: Part<'a>, name: &str) -> Part<'a> {
        let format = self.format;
        match (part, name) {
            (Part::ElidedList(_), "keys" | "key_info") => Part::Count,
            (Part::ElidedList(plain), _) => self.part_of(secret(format, plain), name),
            (Part::Auth, "client_token") | (Part::WrapInfo, "token") => secret(format, &[]),
            (Part::Auth, "accessor") | (Part::WrapInfo, "accessor" | "wrapped_accessor")
                if format.hmac_accessor =>
            {
                secret(format, &[])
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
                let omits_empty = matches!(part, Part::Auth);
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

    /// The line that would be written as `entry` if nothing were hashed.
    fn line(entry: &Value) -> Line {
        let request = &entry["request"];
        let text = |name| request[name].as_str().map(str::to_owned);
        let mut record = Record {
            token: text("client_token").map(Zeroizing::new),
            accessor: text("client_token_accessor"),
            headers: request["headers"].clone(),
            data: request["data"].clone(),
            is_list: request["operation"] == "list",
            plain_request_keys: vec!["asked".into()],
            plain_response_keys: vec!["told".into()],
            plain_headers: vec!["agent".into()],
            ..Record::default()
        };
        record.auth.add("metadata", &entry["auth"]["metadata"]);
        for name in ["operation", "path", "wrap_ttl"] {
            record.request.add(name, &request[name]);
        }
        Line {
            record: Arc::new(record),
            response: entry.get("response").cloned(),
            error: None,
        }
    }

    fn rendered(entry: &Value, log_raw: bool, hmac_accessor: bool) -> Value {
        let format = Format {
            prefix: String::new(),
            log_raw,
            hmac_accessor,
            elide_list_responses: true,
        };
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"salt");
        let line = line(entry).render(&format, &key, &Hashes::default());
        let line = String::from_utf8(line)
            .unwrap()
            .replace(&hash(&key, "s"), "#");
        let mut written: Value = serde_json::from_str(&line).unwrap();
        let fields = written.as_object_mut().unwrap();
        assert!(fields.remove("time").is_some());
        assert_eq!(fields.remove("type").unwrap(), "response");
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
            "auth": {},
            "request": {"operation": "list"},
            "response": {"data": {"keys": 2, "key_info": 1, "next": "#", "told": "s"}},
        });
        assert_eq!(rendered(&entry, false, true), expected);
    }

    #[test]
    fn many_values_or_long_texts_make_a_record_large() {
        let is_large = |data| line(&json!({"request": {"data": data}})).is_large();
        let long = "x".repeat(100_000);
        assert!(!is_large(entry("s", "s", "s")));
        assert!(is_large(json!({"data": vec![1; 1000]})));
        assert!(is_large(json!([long])));
        assert!(is_large(json!({long: 1})));
    }
}
