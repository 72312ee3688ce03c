//! The values of `{{identity.…}}` in a policy.

use super::records::Entity;
use super::{Identity, Subject};

/// What a selector stands for.
pub(in crate::vault) enum Selected<'a> {
    Value(&'a str),
    /// The identity has no such value, so the rule does not apply.
    Absent,
    /// Vault would have a value, and Holdfast does not know it.
    Unknown,
    /// A generated id or name of an entity that does not exist yet.
    Unassigned,
    /// Either this value or none.
    Possibly(&'a str),
}

impl Identity {
    pub(in crate::vault) fn select(&self, selector: &str) -> Selected<'_> {
        let entity = match &self.subject {
            Subject::Entity(entity) => entity,
            Subject::Lost { name, .. } => {
                let alias = selector.strip_prefix("identity.entity.aliases.");
                return match (name, alias.and_then(|rest| rest.split_once('.'))) {
                    (Some(name), Some((_, "name")))
                        if self.candidates().iter().all(|entity| {
                            entity.aliases.iter().all(|alias| alias.name == *name)
                        }) =>
                    {
                        Selected::Possibly(name)
                    }
                    _ => Selected::Unknown,
                };
            }
        };
        let value = match selector.strip_prefix("identity.entity.") {
            Some(field) => entity.field(field),
            None => selector
                .strip_prefix("identity.groups.")
                .and_then(|rest| self.group_field(rest)),
        };
        match value {
            // Vault generates the ids and the name at the first login.
            Some(value) if value.is_empty() && entity.id.is_empty() => Selected::Unassigned,
            Some(value) => Selected::Value(value),
            None => Selected::Absent,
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

impl Entity {
    fn field(&self, field: &str) -> Option<&String> {
        match field.split_once('.').unwrap_or((field, "")) {
            ("id", "") => Some(&self.id),
            ("name", "") => Some(&self.name),
            ("metadata", key) => self.metadata.get(key),
            ("aliases", rest) => self.alias_field(rest),
            _ => None,
        }
    }

    fn alias_field(&self, selector: &str) -> Option<&String> {
        let (accessor, field) = selector.split_once('.')?;
        let alias = self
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
}
