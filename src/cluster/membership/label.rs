//! What a member says of itself that the policy goes by: where it stands, and
//! which version it is of.
//!
//! It travels in the greeting, behind the version of the program, as a text
//! that older programs show and do not read: `0.1.0 {"redundancy_zone":"a"}`.

use std::collections::BTreeMap;

use semver::Version;
use serde::{Deserialize, Serialize};

/// The longest zone or version taken, in bytes.
pub const LABEL_BYTES_MAX: usize = 128;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Label {
    /// The version of its program.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub program: String,
    /// What counts as its version instead; empty: that of its program.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub upgrade_version: String,
    /// What fails together; empty: it stands alone.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub redundancy_zone: String,
}

/// Labels by `node_id`.
pub type Labels = BTreeMap<String, Label>;

/// The feature level at which a member can keep its state in tables.
pub const LEVEL_OF_TABLES: u32 = 3;

/// The feature level at which members exchange lost entries, and purge on request.
#[doc(hidden)]
pub const LEVEL_OF_HEALING: u32 = 6;

/// The feature level that a member announces; the operator's `upgrade_version` does not count.
/// `docs/operating/upgrade.md` lists the levels.
#[must_use]
pub fn level_of(label: &Label) -> u32 {
    let level = label.program.split_once("+level.");
    level.and_then(|(_, level)| level.parse().ok()).unwrap_or(0)
}

impl Label {
    /// The text for a greeting.
    #[must_use]
    pub fn greeting(&self) -> String {
        let chosen = Self {
            program: String::new(),
            ..self.clone()
        };
        if chosen == Self::default() {
            return self.program.clone();
        }
        let chosen = serde_json::to_string(&chosen).expect("texts always encode");
        format!("{} {chosen}", self.program)
    }

    /// What a greeting's text says. What does not parse is not said: a peer's
    /// nonsense must not keep it out.
    #[must_use]
    pub fn of_greeting(text: &str) -> Self {
        let (program, chosen) = text.split_once(' ').unwrap_or((text, ""));
        let chosen: Self = serde_json::from_str(chosen).unwrap_or_default();
        Self {
            program: bounded(program),
            upgrade_version: bounded(&chosen.upgrade_version),
            redundancy_zone: bounded(&chosen.redundancy_zone),
        }
    }

    /// The version that an upgrade goes by; `None`: not known.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        Version::parse(self.version_text()).ok()
    }

    /// The same as it was written.
    #[must_use]
    pub fn version_text(&self) -> &str {
        match self.upgrade_version.as_str() {
            "" => &self.program,
            chosen => chosen,
        }
    }

    /// Whether somebody configured any of it.
    #[must_use]
    pub fn is_chosen(&self) -> bool {
        !self.upgrade_version.is_empty() || !self.redundancy_zone.is_empty()
    }
}

/// A zone as it may be configured; templates leave it empty where there is none.
#[must_use]
pub fn redundancy_zone(text: &str) -> Option<String> {
    let is_fine = bounded(text) == text && text.trim() == text;
    is_fine.then(|| text.to_owned())
}

/// A version as it may be configured: what semantic versioning allows, or
/// nothing.
#[must_use]
pub fn upgrade_version(text: &str) -> Option<String> {
    let is_fine = text.is_empty() || Version::parse(text).is_ok();
    (is_fine && text.len() <= LABEL_BYTES_MAX).then(|| text.to_owned())
}

fn bounded(text: &str) -> String {
    let is_fine = text.len() <= LABEL_BYTES_MAX && !text.chars().any(char::is_control);
    if is_fine {
        text.to_owned()
    } else {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn label(program: &str, upgrade_version: &str, redundancy_zone: &str) -> Label {
        Label {
            program: program.to_owned(),
            upgrade_version: upgrade_version.to_owned(),
            redundancy_zone: redundancy_zone.to_owned(),
        }
    }

    #[test]
    fn greeting_says_what_was_chosen_behind_the_version() {
        let plain = label("0.1.0", "", "");
        assert_eq!(plain.greeting(), "0.1.0");
        let zoned = label("0.1.0", "", "eu west 1");
        assert_eq!(zoned.greeting(), r#"0.1.0 {"redundancy_zone":"eu west 1"}"#);
        let both = label("0.1.0", "1.11.0-release.2", "a");
        for label in [plain, zoned, both] {
            assert_eq!(Label::of_greeting(&label.greeting()), label);
        }
    }

    #[test]
    fn nonsense_of_a_peer_is_not_said() {
        let long = "x".repeat(LABEL_BYTES_MAX + 1);
        for text in [
            "0.1.0 nonsense".to_owned(),
            "0.1.0 {\"redundancy_zone\":7}".to_owned(),
            format!("0.1.0 {{\"redundancy_zone\":\"{long}\"}}"),
            "0.1.0 {\"redundancy_zone\":\"a\\nb\"}".to_owned(),
            // A later program's words.
            "0.1.0 {\"rack\":\"7\"}".to_owned(),
        ] {
            assert_eq!(Label::of_greeting(&text), label("0.1.0", "", ""), "{text}");
        }
    }

    #[test]
    fn version_is_the_chosen_one_or_the_programs() {
        let version = |program, chosen| label(program, chosen, "").version();
        assert_eq!(version("0.1.0", ""), Some(Version::new(0, 1, 0)));
        assert_eq!(version("0.1.0", "3.0.0"), Some(Version::new(3, 0, 0)));
        assert_eq!(version("", ""), None);
    }

    #[test]
    fn configured_texts_are_checked() {
        assert_eq!(redundancy_zone("us-east-1a").as_deref(), Some("us-east-1a"));
        for text in [" a", "a\n", &"x".repeat(LABEL_BYTES_MAX + 1)] {
            assert_eq!(redundancy_zone(text), None, "{text:?}");
        }
        assert_eq!(redundancy_zone("").as_deref(), Some(""));
        assert!(upgrade_version("1.11.0-release.1+123").is_some());
        assert_eq!(upgrade_version("").as_deref(), Some(""));
        for text in ["1", "1.11", "v1.11.0", "hahano"] {
            assert_eq!(upgrade_version(text), None, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn any_greeting_is_read(text in ".{0,200}") {
            let _ = Label::of_greeting(&text).version();
        }
    }
}
