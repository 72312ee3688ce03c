//! Converts and validates request fields.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::records::{Config, Time};
use crate::logical::fields::nanoseconds;
use crate::logical::{Context, Fields, VaultError, bad};

pub(super) const SETTINGS: [&str; 4] = [
    "max_versions",
    "cas_required",
    "metadata_cas_required",
    DELETE_AFTER,
];
pub(super) const DELETE_AFTER: &str = "delete_version_after";

/// The path of the secret that a request writes.
pub(super) fn written_path(cx: &Context) -> Result<&str, VaultError> {
    match cx.raw_path().ends_with('/') {
        true => bad("cannot write to a path ending in '/'"),
        false => Ok(cx.param("path")),
    }
}

pub(super) fn field<'a>(cx: &'a Context, name: &str) -> Option<&'a Value> {
    cx.body()?.get(name)
}

pub(super) fn integer(name: &str, value: &Value) -> Result<i64, VaultError> {
    Fields::of(json!({name: value}).as_object()).integer(name)
}

/// 0 if the parameter is absent.
pub(super) fn query_integer(cx: &Context, name: &str) -> Result<i64, VaultError> {
    cx.query(name)
        .map_or(Ok(0), |text| integer(name, &text.into()))
}

/// An object. As in Vault, null is an empty one and a list of objects is merged.
pub(super) fn map<'a>(
    cx: &'a Context,
    name: &str,
) -> Result<Option<Cow<'a, Map<String, Value>>>, VaultError> {
    let parts = match field(cx, name) {
        None => return Ok(None),
        Some(Value::Object(fields)) => return Ok(Some(Cow::Borrowed(fields))),
        Some(Value::Array(parts)) => parts,
        Some(one) => std::slice::from_ref(one),
    };
    let mut merged = Map::new();
    for part in parts {
        let kind = match part {
            Value::Object(fields) => {
                merged.append(&mut fields.clone());
                continue;
            }
            Value::Null => continue,
            Value::Bool(_) => "bool",
            Value::Number(_) => "json.Number",
            Value::String(_) => "string",
            Value::Array(_) => "[]interface {}",
        };
        return bad(format!(
            "Field validation failed: error converting input for field {name:?}: '' expected type \
             'map[string]interface {{}}', got unconvertible type '{kind}'"
        ));
    }
    Ok(Some(Cow::Owned(merged)))
}

/// A list, one number, or text with commas. Negative numbers become 0, which is no version.
pub(super) fn versions(cx: &Context) -> Result<Vec<u64>, VaultError> {
    let texts = cx.fields().comma_texts("versions")?.unwrap_or_default();
    let number = |text: String| Ok(integer("versions", &text.into())?.try_into().unwrap_or(0));
    texts.into_iter().map(number).collect()
}

/// Overwrites the settings that the request names.
pub(super) fn update(cx: &Context, settings: &mut Config) -> Result<(), VaultError> {
    let fields = cx.fields();
    if fields.has("max_versions") {
        let Ok(count) = fields.count("max_versions")?.try_into() else {
            return bad(format!("max_versions must be at most {}", u32::MAX));
        };
        settings.max_versions = count;
    }
    for (name, setting) in [
        ("cas_required", &mut settings.cas_required),
        ("metadata_cas_required", &mut settings.metadata_cas_required),
    ] {
        *setting = fields.boolean(name)?.unwrap_or(*setting);
    }
    if field(cx, DELETE_AFTER).is_some_and(|after| !after.is_null()) {
        let seconds = match nanoseconds(&fields.text(DELETE_AFTER)?) {
            Ok(..=-1_000_000_000) => -1,
            _ => fields.seconds(DELETE_AFTER)?.cast_signed(),
        };
        settings.delete_version_after = (seconds != 0).then_some(Time { seconds, nanos: 0 });
    }
    Ok(())
}

/// Applies the field `custom_metadata`. In a patch, null removes a key.
pub(super) fn update_custom(
    cx: &Context,
    custom: &mut BTreeMap<String, String>,
    is_patch: bool,
) -> Result<(), VaultError> {
    const KEYS_MAX: usize = 64;
    let fail = |reason: String| {
        bad(format!(
            "1 error occurred:\n\t* custom_metadata validation failed: {reason}\n\n"
        ))
    };
    let Some(given) = map(cx, "custom_metadata")? else {
        return Ok(());
    };
    if !is_patch || field(cx, "custom_metadata") == Some(&Value::Null) {
        custom.clear();
    }
    // OpenBao lets patches exceed the limit, so a restored secret may hold more.
    let keys_max = KEYS_MAX.max(custom.len());
    for (key, value) in &*given {
        if is_patch && value.is_null() {
            custom.remove(key);
            continue;
        }
        let value = Fields::of(Some(&given)).text(key)?;
        for (subject, kind, text, max) in [
            ("key", "key", key, 128),
            ("value for key", "value", &value, 512),
        ] {
            let length = text.len();
            if !(1..=max).contains(&length) {
                return fail(format!(
                    "length of {subject} {key:?} is {length} but must be 0 < len({kind}) <= {max}"
                ));
            }
            if !text.chars().all(is_printable) {
                return fail(format!("{subject} {key:?} contains unprintable characters"));
            }
        }
        custom.insert(key.clone(), value);
    }
    match custom.len() {
        count if keys_max < count => fail(format!(
            "payload must contain at most {KEYS_MAX} keys, provided {count}"
        )),
        _ => Ok(()),
    }
}

/// Rust escapes what Go calls unprintable, and a combining mark only at the start of a text.
fn is_printable(letter: char) -> bool {
    letter.is_ascii_graphic() || format!(" {letter}").escape_debug().count() == 2
}
