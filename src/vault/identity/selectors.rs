//! The values of `{{identity.…}}` in a policy.

use super::Identity;

/// What a selector stands for.
pub(in crate::vault) enum Selected<'a> {
    Value(&'a str),
    /// The identity has no such value, so the rule does not apply.
    Absent,
    /// Vault would have a value, and Holdfast does not know it.
    Unknown,
}

impl Identity {
    pub(in crate::vault) fn select(&self, selector: &str) -> Selected<'_> {
        let value = match selector.strip_prefix("identity.entity.") {
            Some(field) => self.entity_field(field),
            None => selector
                .strip_prefix("identity.groups.")
                .and_then(|rest| self.group_field(rest)),
        };
        match value {
            // Vault generates the ids and the name at the first login.
            Some(value) if value.is_empty() && self.entity.id.is_empty() => Selected::Unknown,
            Some(value) => Selected::Value(value),
            None => Selected::Absent,
        }
    }

    fn entity_field(&self, field: &str) -> Option<&String> {
        match field.split_once('.').unwrap_or((field, "")) {
            ("id", "") => Some(&self.entity.id),
            ("name", "") => Some(&self.entity.name),
            ("metadata", key) => self.entity.metadata.get(key),
            ("aliases", rest) => self.alias_field(rest),
            _ => None,
        }
    }

    fn alias_field(&self, selector: &str) -> Option<&String> {
        let (accessor, field) = selector.split_once('.')?;
        let alias = self
            .entity
            .aliases
            .iter()
            .find(|alias| alias.mount_accessor == accessor)?;
        match field.split_once('.').unwrap_or((field, "")) {
            ("id", "") => Some(&alias.id),
            ("name", "") => Some(&alias.name),
            ("metadata", key) => alias.metadata.get(key),
            ("custom_metadata", key) => alias.custom_metadata.get(key),
            _ => None,
        }
    }

    fn group_field(&self, selector: &str) -> Option<&String> {
        let (by, rest) = selector.split_once('.')?;
        let (wanted, field) = rest.split_once('.')?;
        let group = self.groups.iter().find(|group| match by {
            "ids" => group.id == wanted,
            "names" => group.name == wanted,
            _ => false,
        })?;
        match field.split_once('.').unwrap_or((field, "")) {
            ("id", "") => Some(&group.id),
            ("name", "") => Some(&group.name),
            ("metadata", key) => group.metadata.get(key),
            _ => None,
        }
    }
}
