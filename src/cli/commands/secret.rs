//! Prints the API's response envelope, which Vault's clients call a secret.

use serde_json::{Value, json};

use super::Outcome;
use crate::cli::client::one_line;
use crate::cli::output::{Format, Output, cell, pairs, print, text};
use crate::membership::GoDuration;

/// Prints a response, or the field that `-field` selects.
pub(super) fn show(output: &Output, response: &Value) -> Outcome {
    let secret = envelope(response);
    if let Some(name) = &output.field {
        return output.selected(&field(&secret, name), "secret");
    }
    warn(output, &secret);
    let rows = rows(&secret);
    if output.is_table() && rows.is_empty() {
        return Ok(());
    }
    output.data(&secret, || pairs(rows))
}

/// Prints a response, or `success` if it is empty and the format is a table.
pub(super) fn show_or(output: &Output, response: &Value, success: &str) -> Outcome {
    match response {
        Value::Null if output.format == Format::Table => print(&format!("Success! {success}")),
        Value::Null => Ok(()),
        response => show(output, response),
    }
}

/// Reports a change for which no format has any data.
pub(super) fn confirm(response: &Value, success: &str) -> Outcome {
    warn(&Output::new(Format::Table, None), response);
    print(&format!("Success! {success}"))
}

/// Prints the server's warnings, unless the output includes them.
pub(super) fn warn(output: &Output, response: &Value) {
    let warnings = response["warnings"]
        .as_array()
        .filter(|_| output.is_table());
    for warning in warnings.into_iter().flatten() {
        eprintln!("warning: {}", one_line(&text(warning)));
    }
}

/// The fields of `value` that `defaults` has, with those defaults for missing ones.
pub(super) fn project(value: &Value, mut defaults: Value) -> Value {
    for (key, slot) in defaults.as_object_mut().into_iter().flatten() {
        if !value[key].is_null() {
            *slot = value[key].clone();
        }
    }
    defaults
}

/// Copies the named fields unless they are empty, like Go's `omitempty`.
pub(super) fn copy_nonempty(from: &Value, to: &mut Value, names: &[&str]) {
    let empty = [json!(null), json!(""), json!(0), json!(false), json!([])];
    for name in names.iter().filter(|name| !empty.contains(&from[**name])) {
        to[*name] = from[*name].clone();
    }
}

/// The rows of a data object, with TTLs as durations.
pub(super) fn data_rows(data: &Value) -> Vec<(String, String)> {
    let row = |(key, value): (&String, &Value)| {
        let unit = key.rsplit('_').next().unwrap_or_default();
        match matches!(unit, "ttl" | "period" | "duration") {
            true => (key.clone(), seconds(value)),
            false => (key.clone(), text(value)),
        }
    };
    data.as_object().into_iter().flatten().map(row).collect()
}

/// The response with exactly the fields that `bao` prints.
fn envelope(response: &Value) -> Value {
    let defaults = json!({
        "request_id": "", "lease_id": "", "lease_duration": 0, "renewable": false,
        "data": null, "warnings": null,
    });
    let mut secret = project(response, defaults);
    let parts = ["request_id", "data", "auth", "wrap_info"];
    if parts.iter().all(|part| response.get(part).is_none()) {
        // Endpoints such as `sys/leader` respond without an envelope.
        secret["data"] = response.clone();
    }
    if response["auth"].is_object() {
        let defaults = json!({
            "client_token": "", "accessor": "", "policies": null, "token_policies": null,
            "identity_policies": null, "metadata": null, "orphan": false, "entity_id": "",
            "lease_duration": 0, "renewable": false, "mfa_requirement": null,
        });
        secret["auth"] = project(&response["auth"], defaults);
    }
    if response["wrap_info"].is_object() {
        let defaults = json!({
            "token": "", "accessor": "", "ttl": 0, "creation_time": "", "creation_path": "",
            "wrapped_accessor": "",
        });
        secret["wrap_info"] = project(&response["wrap_info"], defaults);
    }
    secret
}

/// The names that tables and `-field` use for the fields of `auth`.
const AUTH: [(&str, &str); 7] = [
    ("token", "client_token"),
    ("token_accessor", "accessor"),
    ("token_duration", "lease_duration"),
    ("token_renewable", "renewable"),
    ("token_policies", "token_policies"),
    ("identity_policies", "identity_policies"),
    ("policies", "policies"),
];

/// The same for `wrap_info`.
const WRAPPING: [(&str, &str); 6] = [
    ("wrapping_token", "token"),
    ("wrapping_accessor", "accessor"),
    ("wrapping_token_ttl", "ttl"),
    ("wrapping_token_creation_time", "creation_time"),
    ("wrapping_token_creation_path", "creation_path"),
    ("wrapped_accessor", "wrapped_accessor"),
];

fn field(secret: &Value, name: &str) -> Value {
    let within = |part: &str, names: &[(&str, &str)]| {
        let (_, key) = names.iter().find(|(alias, _)| *alias == name)?;
        secret[part].get(key)
    };
    let top = || match name {
        "refresh_interval" => secret.get("lease_duration"),
        _ => secret.get(name),
    };
    let found = within("auth", &AUTH).or_else(|| within("wrap_info", &WRAPPING));
    let found = found.or_else(|| secret["data"].get(name)).or_else(top);
    found.cloned().unwrap_or_default()
}

fn rows(secret: &Value) -> Vec<(String, String)> {
    let mut rows = Vec::new();
    let mut add = |key: &str, value| rows.push((key.to_owned(), value));
    if secret["lease_id"] != "" {
        add("lease_id", text(&secret["lease_id"]));
        add("lease_duration", seconds(&secret["lease_duration"]));
        add("lease_renewable", text(&secret["renewable"]));
    } else if secret["lease_duration"] != 0 {
        add("refresh_interval", seconds(&secret["lease_duration"]));
    }
    if let Some(auth) = secret.get("auth") {
        for (name, key) in AUTH {
            let value = &auth[key];
            let shown = match key {
                "lease_duration" if *value == 0 => "∞".to_owned(),
                "lease_duration" => seconds(value),
                _ if key.ends_with("policies") => {
                    let quoted = value.as_array().into_iter().flatten().map(Value::to_string);
                    text(&quoted.collect())
                }
                _ => text(value),
            };
            add(name, shown);
        }
        for (key, value) in auth["metadata"].as_object().into_iter().flatten() {
            add(&format!("token_meta_{key}"), text(value));
        }
    }
    if let Some(wrapping) = secret.get("wrap_info") {
        for (name, key) in WRAPPING.into_iter().filter(|(_, key)| wrapping[key] != "") {
            add(&format!("{name}:"), seconds(&wrapping[key]));
        }
    }
    rows.extend(data_rows(&secret["data"]));
    rows
}

/// A number of seconds as `1h30m`; any other value as it is.
fn seconds(value: &Value) -> String {
    let Some(nanoseconds) = value
        .as_i64()
        .and_then(|count| count.checked_mul(1_000_000_000))
    else {
        return cell(value);
    };
    let duration = GoDuration { nanoseconds }.to_string();
    match duration.ends_with("h0m0s") {
        true => duration.replace("0m0s", ""),
        false => duration.replace("m0s", "m"),
    }
}
