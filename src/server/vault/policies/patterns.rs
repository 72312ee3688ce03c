//! Tables of path patterns, in which `+` stands for a segment and a final `*` for the rest.

use std::collections::BTreeMap;

/// The patterns that may match the path with these segments. It walks the sorted table as a trie,
/// so patterns for other paths cost nothing.
pub(crate) fn candidates<'t, T>(
    table: &'t BTreeMap<String, T>,
    parts: &[&str],
) -> Vec<(&'t String, &'t T)> {
    let is_started = |start: &String| {
        let next = table.range::<String, _>(start..).next();
        next.is_some_and(|(pattern, _)| pattern.starts_with(start))
    };
    let (mut found, mut folders) = (Vec::new(), vec![String::new()]);
    for part in parts {
        let spellings = if *part == "+" {
            &["+"][..]
        } else {
            &["+", part]
        };
        for folder in std::mem::take(&mut folders) {
            for spelling in spellings {
                let (mut start, mut rest) = (folder.clone(), spelling.chars());
                while is_started(&start) {
                    found.extend(table.get_key_value(&format!("{start}*")));
                    let Some(next) = rest.next() else {
                        found.extend(table.get_key_value(&start));
                        folders.push(start + "/");
                        break;
                    };
                    start.push(next);
                }
            }
        }
    }
    found
}

/// A pattern for at least the paths that match `pattern` and start with `prefix`; `None` if there
/// are none.
pub(crate) fn narrowed(mut pattern: &str, prefix: &str) -> Option<String> {
    let mut rest = prefix;
    while let (Some((wanted, later)), Some((part, next))) =
        (pattern.split_once('/'), rest.split_once('/'))
    {
        if wanted != "+" && wanted != part {
            return None;
        }
        (pattern, rest) = (later, next);
    }
    let literal = pattern.split(['+', '*']).next().unwrap_or_default();
    match literal.starts_with(rest) {
        true => Some([&prefix[..prefix.len() - rest.len()], pattern].concat()),
        false => (rest.starts_with(literal) && literal != pattern).then(|| format!("{prefix}*")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrowed_pattern_keeps_what_each_side_knows() {
        for (pattern, prefix, expected) in [
            ("kv/+/app/*", "", Some("kv/+/app/*")),
            ("kv/+/app/*", "kv/", Some("kv/+/app/*")),
            ("kv/+/app/*", "kv/prod/", Some("kv/prod/app/*")),
            ("kv/*", "kv/prod/a", Some("kv/prod/a*")),
            ("kv/+/app/*", "kv/prod/b", None),
            ("kv/a", "kv/ab", None),
            ("kv/a", "db/", None),
        ] {
            assert_eq!(narrowed(pattern, prefix).as_deref(), expected);
        }
    }
}
