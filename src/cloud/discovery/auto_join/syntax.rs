//! go-discover's `key=value` pairs. Keys and values are joined by `=`; either
//! may be quoted, and a backslash quotes one character.

use std::collections::BTreeMap;

use super::AutoJoinError;

/// The pairs of a text, for one provider: it takes what it knows and refuses
/// the rest. A typing error would otherwise find the wrong servers, or none.
pub(super) struct Keys {
    provider: &'static str,
    pairs: BTreeMap<String, String>,
    known: Vec<&'static str>,
}

impl Keys {
    pub fn new(provider: &'static str, pairs: BTreeMap<String, String>) -> Self {
        Self {
            provider,
            pairs,
            known: Vec::new(),
        }
    }

    /// A value, if there is one and it is not empty.
    pub fn take(&mut self, key: &'static str) -> Option<String> {
        self.known.push(key);
        self.pairs.remove(key).filter(|value| !value.is_empty())
    }

    /// Refuses what was not taken.
    pub fn finish(self) -> Result<(), AutoJoinError> {
        match self.pairs.into_keys().next() {
            None => Ok(()),
            Some(key) => Err(AutoJoinError::UnknownKey {
                provider: self.provider,
                key,
                known: self.known.join(", "),
            }),
        }
    }
}

/// Every pair of a text; of a key given twice, the last.
pub(super) fn pairs(text: &str) -> Result<BTreeMap<String, String>, AutoJoinError> {
    let mut found = BTreeMap::new();
    let mut rest = text.trim_start();
    for pair in 0.. {
        if rest.is_empty() {
            break;
        }
        let unbalanced = |key: &str| AutoJoinError::UnbalancedQuotes {
            key: key.to_owned(),
        };
        let (key, after_key) = word(rest, true).ok_or_else(|| unbalanced(""))?;
        let Some(value) = after_key.trim_start().strip_prefix('=') else {
            let position = pair + 1;
            return Err(AutoJoinError::ValueMissing { position });
        };
        let (value, after) = word(value.trim_start(), false).ok_or_else(|| unbalanced(&key))?;
        found.insert(key, value);
        rest = after.trim_start();
    }
    Ok(found)
}

/// One key or value off the front of `text`, unquoted; `None` if a quote does
/// not end. A key ends at `=` too.
fn word(text: &str, is_key: bool) -> Option<(String, &str)> {
    let mut word = String::new();
    let mut quote = None;
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match (quote, character) {
            (_, '\\') => word.push(characters.next()?.1),
            (Some(open), _) if character == open => quote = None,
            (Some(_), _) => word.push(character),
            (None, '"' | '\'') => quote = Some(character),
            (None, '=') if is_key => return Some((word, &text[at..])),
            (None, _) if character.is_whitespace() => return Some((word, &text[at..])),
            (None, _) => word.push(character),
        }
    }
    quote.is_none().then_some((word, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_read_with_quotes_escapes_and_spaces() {
        for (text, expected) in [
            ("", vec![]),
            (
                "provider=dns name=a.b",
                vec![("name", "a.b"), ("provider", "dns")],
            ),
            (" a = b  c= d ", vec![("a", "b"), ("c", "d")]),
            ("a=\"b c\" d='e \"f'", vec![("a", "b c"), ("d", "e \"f")]),
            ("\"a b\"=c", vec![("a b", "c")]),
            ("a=\"b\\\"c\" d=e\\ f", vec![("a", "b\"c"), ("d", "e f")]),
            ("a=b=c", vec![("a", "b=c")]),
            ("a=", vec![("a", "")]),
            ("label=\"app = x, y=z\"", vec![("label", "app = x, y=z")]),
            ("a=1 a=2", vec![("a", "2")]),
        ] {
            let found = pairs(text).expect(text);
            let found: Vec<_> = found
                .iter()
                .map(|(k, v)| (k.as_str(), v.as_str()))
                .collect();
            assert_eq!(found, expected, "{text}");
        }
    }
}
