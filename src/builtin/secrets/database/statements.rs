//! Fills in the operator's SQL statements, so that every value stays text.

use serde_json::Value;
use zeroize::Zeroizing;

use crate::crypto::from_base64;
use crate::logical::{VaultError, bad};

/// The statements in a stored list. Each item may be a JSON array, and may be in base64.
pub(super) fn listed(stored: &Value) -> Vec<String> {
    let items = stored
        .as_array()
        .map_or(std::slice::from_ref(stored), Vec::as_slice);
    let decode = |text: &str| {
        let decoded = from_base64(text, "")
            .ok()
            .and_then(|it| String::from_utf8(it.to_vec()).ok());
        let text = decoded.unwrap_or_else(|| text.to_owned());
        serde_json::from_str(&text).unwrap_or_else(|_| vec![text])
    };
    let all = items.iter().filter_map(Value::as_str).flat_map(decode);
    all.filter(|it: &String| !it.trim().is_empty()).collect()
}

/// Whether `value` means the same inside any quotes, and cannot end a statement outside them.
pub(super) fn is_plain(value: &str) -> bool {
    value
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"_-.@".contains(&it))
}

/// Replaces `{{name}}` and `{{username}}` by `username`, and the other placeholders by `trusted`
/// values, which the engine has made itself.
pub(super) fn fill(
    statement: &str,
    username: &str,
    trusted: &[(&str, &str)],
) -> Result<Zeroizing<String>, VaultError> {
    // Comments, escapes and dollar quoting would hide which quote is open.
    let is_simple = !["$", "\\", "--", "/*", "#"]
        .iter()
        .any(|it| statement.contains(it));
    let (mut filled, mut open, mut rest) = (Zeroizing::new(String::new()), None, statement);
    while let Some(next) = rest.chars().next() {
        let placeholder = rest.strip_prefix("{{").and_then(|it| it.split_once("}}"));
        let value = placeholder.and_then(|(name, _)| trusted.iter().find(|it| it.0 == name));
        match (placeholder, value, open) {
            (Some(("name" | "username", _)), ..) if is_plain(username) => filled.push_str(username),
            (Some(("name" | "username", after)), _, Some(quote))
                if is_simple
                    && filled.ends_with(quote)
                    && after.starts_with(quote)
                    && !username.contains(['\\', '\0']) =>
            {
                filled.push_str(&username.replace(quote, &String::from_iter([quote; 2])));
            }
            (Some(("name" | "username", _)), ..) => {
                return bad(
                    "the username has special characters, which a statement does not quote safely",
                );
            }
            (_, Some((_, value)), _) => filled.push_str(value),
            _ => {
                if "'\"`".contains(next) && open.is_none_or(|quote| quote == next) {
                    open = open.xor(Some(next));
                }
                filled.push(next);
                rest = &rest[next.len_utf8()..];
                continue;
            }
        }
        rest = placeholder.map_or("", |(_, after)| after);
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_quoted_or_refused() {
        let filled = |statement, name| {
            fill(statement, name, &[("password", "p")])
                .map(|it| it.to_string())
                .ok()
        };
        let both = r#"CREATE "{{name}}" '{{password}}' '{{username}}'"#;
        assert_eq!(
            filled(both, r#"a"b'c"#).unwrap(),
            r#"CREATE "a""b'c" 'p' 'a"b''c'"#
        );
        assert_eq!(
            filled("'{{name}}'", "{{password}}").unwrap(),
            "'{{password}}'"
        );
        assert_eq!(
            filled("DO $$ {{name}} {{x}} $$", "a_b").unwrap(),
            "DO $$ a_b {{x}} $$"
        );
        for statement in [
            "{{name}}",
            "DO $$ '{{name}}' $$",
            r#"'x "{{name}}"'"#,
            "-- '\n'{{name}}'",
        ] {
            assert_eq!(filled(statement, "a'; DROP"), None, "{statement}");
        }
        assert_eq!(filled("'{{name}}'", "a\\"), None);
    }
}
