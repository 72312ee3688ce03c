//! Path patterns. `{name}` matches one non-empty segment. `{*name}` matches any text,
//! and only literal text may follow it.

use std::sync::Arc;

/// The values of a pattern's parameters.
#[derive(Clone, Debug, Default)]
pub struct Params(pub(super) Arc<Captures>);

type Captures = Vec<(&'static str, String)>;

impl Params {
    pub(super) fn has_value(&self, text: &str) -> bool {
        self.0
            .iter()
            .any(|(_, value)| value.eq_ignore_ascii_case(text))
    }

    /// The value of `name`; empty if the pattern has no such parameter.
    pub fn get(&self, name: &str) -> &str {
        let found = self.0.iter().find(|(known, _)| *known == name);
        found.map_or("", |(_, value)| value)
    }
}

/// How a route normalizes its first parameter. The ACL judges both spellings, so a deny
/// covers every way to name an object and Holdfast never grants more than OpenBao.
#[derive(Clone, Copy)]
pub struct Name {
    /// The name that the handler gets; `None` rejects the path.
    pub canonical: fn(&str) -> Option<String>,
    /// The name that OpenBao's ACL checks; `None` if OpenBao has no route for it.
    pub reference: fn(&str) -> Option<String>,
    /// Names that differ only in case are the same object.
    pub ignores_case: bool,
}

impl Name {
    /// Any text, unchanged.
    pub const VERBATIM: Self = Self {
        canonical: |name| Some(name.to_owned()),
        reference: |name| Some(name.to_owned()),
        ignores_case: false,
    };
    /// A name for which [`is_generic_name`] holds.
    pub const GENERIC: Self = Self {
        canonical: |name| is_generic_name(name).then(|| name.to_owned()),
        ..Self::VERBATIM
    };
    /// A non-empty path, without trailing slashes.
    pub const PATH: Self = Self {
        canonical: |path| {
            Some(path.trim_end_matches('/').to_owned()).filter(|path| !path.is_empty())
        },
        ..Self::VERBATIM
    };
}

/// Vault's usual rule for names: word characters, with `-` and `.` between them.
pub fn is_generic_name(name: &str) -> bool {
    const BYTES_MAX: usize = 256;
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    name.len() <= BYTES_MAX
        && name.starts_with(is_word)
        && name.ends_with(is_word)
        && name
            .chars()
            .all(|letter| is_word(letter) || "-.".contains(letter))
}

pub(super) fn capture(mut pattern: &'static str, mut path: &str) -> Option<Captures> {
    // Most routes differ from the path in the first byte.
    if !pattern.starts_with('{') && pattern.bytes().next() != path.bytes().next() {
        return None;
    }
    let mut params = Vec::new();
    while let Some((literal, rest)) = split_at_byte(pattern, b'{') {
        path = path.strip_prefix(literal)?;
        let (name, rest) = split_at_byte(rest, b'}')?;
        let value = match name.starts_with('*') {
            true => path.strip_suffix(rest)?,
            false => path
                .split('/')
                .next()
                .filter(|segment| !segment.is_empty())?,
        };
        params.push((name.trim_start_matches('*'), value.to_owned()));
        (pattern, path) = (rest, &path[value.len()..]);
    }
    (pattern == path).then_some(params)
}

/// As `split_once` for an ASCII delimiter, without a searcher's set-up cost.
fn split_at_byte(text: &str, delimiter: u8) -> Option<(&str, &str)> {
    let position = text.bytes().position(|byte| byte == delimiter)?;
    Some((&text[..position], &text[position + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_take_a_segment_or_the_rest() {
        for (pattern, path, expected) in [
            ("a", "a", Some("")),
            ("a", "a/", None),
            ("a/{x}", "a/b", Some("b")),
            ("a/{x}", "a/", None),
            ("a/{x}", "a/b/c", None),
            ("a/{y}/{x}", "a/b/é", Some("é")),
            ("a/{*x}", "a/", Some("")),
            ("a/{*x}/tune", "a/b/tune/tune", Some("b/tune")),
            ("a/{*x}/tune", "a/tune", None),
        ] {
            let params = capture(pattern, path).map(|values| Params(values.into()));
            assert_eq!(
                params.as_ref().map(|params| params.get("x")),
                expected,
                "{pattern} {path}"
            );
        }
    }
}
