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
        let text = without_mark(text);
        let decoded = from_base64(text, "")
            .ok()
            .and_then(|it| String::from_utf8(it.to_vec()).ok());
        let text = without_mark(decoded.as_deref().unwrap_or(text));
        serde_json::from_str(text).unwrap_or_else(|_| vec![text.to_owned()])
    };
    let all = items.iter().filter_map(Value::as_str).flat_map(decode);
    all.filter(|it: &String| !it.trim().is_empty()).collect()
}

/// Editors on Windows begin a file with a byte order mark, which `field=@FILE` sends along.
pub(super) fn without_mark(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Removes each semicolon that ends an empty statement, which MySQL would refuse.
pub(super) fn without_empty(statements: &str) -> String {
    let (mut kept, mut open, mut is_escaped) = (String::new(), None, false);
    let mut is_empty = true;
    for next in statements.chars() {
        match (next, open) {
            (';', None) if is_empty => continue,
            _ if is_escaped => is_escaped = false,
            ('\\', Some('\'' | '"')) => is_escaped = true,
            ('\'' | '"' | '`', None) => open = Some(next),
            _ => open = open.filter(|quote| *quote != next),
        }
        is_empty = open.is_none() && (next == ';' || is_empty && next.is_whitespace());
        kept.push(next);
    }
    kept
}

/// Whether `value` means the same inside any quotes, and cannot end a statement outside them.
pub(super) fn is_plain(value: &str) -> bool {
    value
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"_-.@".contains(&it))
}

/// Whether `character` can end or escape some kind of quotes.
pub(super) fn is_quoting(character: char) -> bool {
    "'\"`\\$".contains(character)
}

/// The value of a placeholder, and whether it can go into a statement as it is.
pub(super) type Filler<'a> = (&'a str, &'a str, bool);

/// Replaces `{{name}}` and `{{username}}` by `username`, and the `other` placeholders.
pub(super) fn fill(
    statement: &str,
    username: &str,
    other: &[Filler<'_>],
) -> Result<Zeroizing<String>, VaultError> {
    // Comments, escapes and dollar quoting would hide which quote is open.
    let is_simple = !["$", "\\", "--", "/*", "#"]
        .iter()
        .any(|it| statement.contains(it));
    let names = ["name", "username"].map(|name| (name, username, is_plain(username)));
    let (mut filled, mut open, mut rest) = (Zeroizing::new(String::new()), None, statement);
    while let Some(next) = rest.chars().next() {
        let found = names.iter().chain(other).find_map(|filler| {
            let after = rest.strip_prefix("{{")?.strip_prefix(filler.0)?;
            Some((*filler, after.strip_prefix("}}")?))
        });
        rest = match (found, open) {
            (Some(((_, value, true), after)), _) => {
                filled.push_str(value);
                after
            }
            (Some(((_, value, _), after)), Some(quote))
                if is_simple
                    && filled.ends_with(quote)
                    && after.starts_with(quote)
                    && !value.contains(['\\', '\0']) =>
            {
                let doubled = String::from_iter([quote; 2]);
                filled.push_str(&Zeroizing::new(value.replace(quote, &doubled)));
                after
            }
            (Some(((name, ..), _)), _) => {
                let name = if name == "name" { "username" } else { name };
                return bad(format!(
                    "the {name} has special characters, which a statement does not quote safely"
                ));
            }
            (None, _) => {
                if "'\"`".contains(next) && open.is_none_or(|quote| quote == next) {
                    open = open.xor(Some(next));
                }
                filled.push(next);
                &rest[next.len_utf8()..]
            }
        };
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_is_dropped_in_every_encoding() {
        let encoded = crate::crypto::to_base64("\u{feff}DROP");
        let stored = serde_json::json!(["\u{feff}DROP", "\u{feff}[\"DROP\"]", encoded]);
        assert_eq!(listed(&stored), ["DROP"; 3]);
    }

    #[test]
    fn empty_statements_are_removed_outside_quotes() {
        for (given, expected) in [
            ("; a;; b;\n;", " a; b;\n"),
            (r"a ';;\';;'; ;", r"a ';;\';;'; "),
            (";", ""),
        ] {
            assert_eq!(without_empty(given), expected);
        }
    }

    #[test]
    fn a_name_is_quoted_or_refused() {
        let filled = |statement, name| {
            fill(statement, name, &[("password", "p", true)])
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
