//! Password policies: a length, and how many characters each of some sets must contribute.

use std::collections::BTreeSet;

use holdfast_formats::hcl::{self, Data, Entry, Node};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::crypto::random;
use crate::logical::{Storage, VaultError, bad, malformed};

const LENGTHS: std::ops::RangeInclusive<usize> = 4..=100;
const CHARACTERS_MAX: usize = 256;
const TEXT_BYTES_MAX: usize = 64 << 10;

/// A policy as OpenBao stores it.
#[derive(Serialize, Deserialize)]
pub struct StoredPasswordPolicy {
    /// HCL or JSON.
    pub policy: String,
}

/// A parsed policy, which some password satisfies.
#[derive(Debug)]
pub struct PasswordPolicy {
    length: usize,
    rules: Vec<Rule>,
    /// One for each key that has no effect.
    warnings: Vec<String>,
}

#[derive(Debug, Default)]
struct Rule {
    characters: BTreeSet<char>,
    least: usize,
}

impl StoredPasswordPolicy {
    /// `None` if there is no such policy.
    pub async fn find(storage: &dyn Storage, name: &str) -> Result<Option<Self>, VaultError> {
        let decode = |json: &[u8]| serde_json::from_slice(json).map_err(|_| malformed(name));
        let stored = storage.password_policy(name).await?;
        stored.map(|json| decode(&json)).transpose()
    }
}

impl PasswordPolicy {
    /// Refuses a key that it does not know, which may be a mistyped requirement.
    pub fn parse(text: &str) -> Result<Self, VaultError> {
        let policy = Self::parse_stored(text)?;
        match policy.warnings.first() {
            Some(warning) => bad(format!("invalid password policy: {warning}")),
            None => Ok(policy),
        }
    }

    /// Skips a key that it does not know, as OpenBao did when it accepted the policy.
    pub fn parse_stored(text: &str) -> Result<Self, VaultError> {
        let parsed = Self::read(text);
        let policy = parsed.or_else(|it| bad(format!("invalid password policy: {it}")))?;
        let least = (policy.rules.iter()).fold(0, |sum, it| it.least.saturating_add(sum));
        let characters = Vec::from_iter(policy.characters());
        let reason = if !LENGTHS.contains(&policy.length) {
            return bad("passwords must be between 4 and 100 characters");
        } else if policy.length < least {
            let length = policy.length;
            &format!(
                "specified rules require at least {least} characters but {length} is specified"
            )
        } else if characters.is_empty()
            || (policy.rules.iter()).any(|it| it.characters.is_empty() && 0 < it.least)
        {
            "no charset specified"
        } else if CHARACTERS_MAX < characters.len() {
            "the charsets have more than 256 characters"
        } else if (characters.iter()).any(|&it| it.is_control() || it.is_whitespace() && it != ' ')
        {
            "non-printable character in charset"
        } else {
            return Ok(policy);
        };
        bad(format!("invalid password policy: {reason}"))
    }

    /// The keys that [`Self::parse_stored`] has skipped.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    fn read(text: &str) -> Result<Self, String> {
        if TEXT_BYTES_MAX < text.len() {
            return Err("it is longer than 64 KiB".to_owned());
        }
        let entries = hcl::parse(text).map_err(|it| format!("line {}: {}", it.line, it.reason))?;
        let (mut length, mut rules, mut warnings) = (0, Vec::new(), Vec::new());
        for entry in &entries {
            match (entry.key.to_lowercase().as_str(), &entry.labels[..]) {
                ("length", []) => length = count(entry)?,
                ("rule", [kind]) => rules.extend(read_rules(kind, &entry.node, &mut warnings)?),
                // JSON nests what HCL writes as a label.
                ("rule", []) => {
                    for kind in bodies(&entry.node)?.into_iter().flatten() {
                        rules.extend(read_rules(&kind.key, &kind.node, &mut warnings)?);
                    }
                }
                ("length" | "rule", _) => return Err(unexpected(entry)),
                _ => warnings.push(unexpected(entry)),
            }
        }
        Ok(Self {
            length,
            rules,
            warnings,
        })
    }

    fn characters(&self) -> BTreeSet<char> {
        let all = self.rules.iter().flat_map(|rule| &rule.characters);
        all.copied().collect()
    }

    /// A password that has an `unwanted` character only where a rule leaves no other.
    pub fn generate(&self, unwanted: impl Fn(char) -> bool) -> Zeroizing<String> {
        let choice = |all: &BTreeSet<char>| match all.iter().all(|&it| unwanted(it)) {
            true => Vec::from_iter(all.iter().copied()),
            false => Vec::from_iter(all.iter().copied().filter(|&it| !unwanted(it))),
        };
        let mut password = Zeroizing::new(Vec::with_capacity(self.length));
        let mut add = |characters: Vec<char>, count: usize| {
            for _ in 0..count.min(self.length - password.len()) {
                let position = random_below(password.len() + 1);
                password.insert(position, characters[random_below(characters.len())]);
            }
        };
        for rule in self.rules.iter().filter(|it| 0 < it.least) {
            add(choice(&rule.characters), rule.least);
        }
        add(choice(&self.characters()), self.length);
        let mut text = Zeroizing::new(String::with_capacity(4 * self.length));
        text.extend(password.iter());
        text
    }
}

/// Uniform. `bound` is at most 256.
fn random_below(bound: usize) -> usize {
    loop {
        let byte = usize::from(random(1)[0]);
        if byte < 256 - 256 % bound {
            return byte % bound;
        }
    }
}

fn read_rules(kind: &str, node: &Node, warnings: &mut Vec<String>) -> Result<Vec<Rule>, String> {
    if kind != "charset" {
        return Err(format!("line {}: the only rule is \"charset\"", node.line));
    }
    let read = |body: &[Entry]| {
        let mut rule = Rule::default();
        for entry in body {
            match (entry.key.to_lowercase().as_str(), &entry.node.data) {
                ("charset", Data::Text(text)) => rule.characters = text.chars().collect(),
                ("min-chars", _) => rule.least = count(entry)?,
                ("charset", _) => return Err(unexpected(entry)),
                _ => warnings.push(unexpected(entry)),
            }
        }
        Ok(rule)
    };
    bodies(node)?.into_iter().map(read).collect()
}

/// The entries of a block, or of each in a list.
fn bodies(node: &Node) -> Result<Vec<&[Entry]>, String> {
    match &node.data {
        Data::Object(entries) => Ok(vec![entries]),
        Data::List(items) => Ok(items
            .iter()
            .map(bodies)
            .collect::<Result<Vec<_>, _>>()?
            .concat()),
        _ => Err(format!("line {}: expected a block", node.line)),
    }
}

fn count(entry: &Entry) -> Result<usize, String> {
    match &entry.node.data {
        Data::Number(digits) => digits.parse().map_err(|_| unexpected(entry)),
        _ => Err(unexpected(entry)),
    }
}

fn unexpected(entry: &Entry) -> String {
    let key = String::from_iter(entry.key.chars().take(60));
    format!("line {}: unknown key or invalid value: {key:?}", entry.line)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn password_satisfies_every_rule(
            rules in prop::collection::vec(("[a-f0-3'\"äß€]{1,6}", 0..9_usize), 1..6),
            spare in 4..40_usize,
        ) {
            let length = spare + rules.iter().map(|it| it.1).sum::<usize>();
            let blocks = rules.iter().map(|(set, least)| json!({"charset": set, "min-chars": least}));
            let text = json!({"length": length, "rule": {"charset": Vec::from_iter(blocks)}});
            let policy = PasswordPolicy::parse(&text.to_string()).unwrap();
            let password = policy.generate(|it| it == '\'');
            prop_assert_eq!(password.chars().count(), length);
            prop_assert!(password.chars().all(|it| rules.iter().any(|(set, _)| set.contains(it))));
            for (set, least) in &rules {
                prop_assert!(*least <= password.chars().filter(|&it| set.contains(it)).count());
            }
            let is_forced = rules.iter().any(|(set, _)| set.chars().all(|it| it == '\''));
            prop_assert!(is_forced || !password.contains('\''));
        }
    }

    #[test]
    fn required_character_has_no_fixed_position() {
        let text = r#"length = 4
            rule "charset" { charset = "a" }
            rule "charset" { charset = "'" min-chars = 1 }"#;
        let policy = PasswordPolicy::parse(text).unwrap();
        let passwords = (0..400).map(|_| policy.generate(|it| it == '\'').to_string());
        assert_eq!(BTreeSet::from_iter(passwords).len(), 4);
    }

    #[test]
    fn policy_that_no_password_satisfies_is_refused() {
        for (length, rule, reason) in [
            (3, r#"charset = "a""#, "between 4 and 100"),
            (101, r#"charset = "a""#, "between 4 and 100"),
            (8, r#"charset = "a" min-chars = 9"#, "at least 9"),
            (8, r#"charset = "a" min_chars = 1"#, "\"min_chars\""),
            (8, r#"charset = "a\n""#, "non-printable"),
            (8, "min-chars = 1", "no charset"),
        ] {
            let text = format!("length = {length}\nrule \"charset\" {{ {rule} }}");
            let error = PasswordPolicy::parse(&text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
