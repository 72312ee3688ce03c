//! The request fields that entities, groups and aliases share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Call;
use super::table::{Record, Table};
use crate::logical::{VaultError, bad};
use crate::vault::Result;
use crate::vault::mounts::{MountEntry, MountTable};

const NAME_BYTES_MAX: usize = 4096;
const POLICIES_BYTES_MAX: usize = 128 << 10;

pub(super) struct Input<'a> {
    pub(super) call: &'a Call,
    pub(super) mounts: Arc<MountTable>,
}

impl Input<'_> {
    /// A path parameter, or else the field of that name.
    pub(super) fn text(&self, field: &str) -> Result<String> {
        let text = match self.call.param(field) {
            "" => self.call.fields().text(field)?,
            text => text.to_owned(),
        };
        check_name(&text).map(|()| text)
    }

    pub(super) fn set(&self, field: &str) -> Result<Option<BTreeSet<String>>> {
        Ok(self
            .call
            .fields()
            .comma_texts(field)?
            .map(BTreeSet::from_iter))
    }

    pub(super) fn pairs(&self, field: &str) -> Result<Option<BTreeMap<String, String>>> {
        let pairs = self.call.fields().pairs(field)?.unwrap_or_default();
        check_metadata_size(&pairs)?;
        Ok(self.call.fields().has(field).then_some(pairs))
    }

    pub(super) fn mount(&self, accessor: &str) -> Result<&MountEntry> {
        self.mounts
            .with_accessor(accessor)
            .map(|mount| &mount.entry)
            .map_or_else(|| bad(format!("invalid mount accessor {accessor:?}")), Ok)
    }

    /// The record that the path names.
    pub(super) fn addressed<T: Record>(&self, table: &Table<T>) -> Option<Arc<T>> {
        match self.call.param("id") {
            "" => table.named(self.call.param("name")),
            id => table.get(id).cloned(),
        }
    }

    /// The record that a write updates; `None` if it creates one.
    pub(super) fn written<T: Record>(
        &self,
        table: &Table<T>,
        unknown_id: &str,
    ) -> Result<Option<T>> {
        let (id, named) = (self.text("id")?, table.named(&self.text("name")?));
        if id.is_empty() {
            return Ok(named.as_deref().cloned());
        }
        let Some(record) = table.copy(&id) else {
            return bad(unknown_id);
        };
        match named {
            Some(other) if other.id() != id => bad(format!("{} name is already in use", T::NOUN)),
            // The ACL has judged the path, so the body must not select another record.
            None if !self.call.param("name").is_empty() => {
                bad("id does not belong to the name in the path")
            }
            _ => Ok(Some(record)),
        }
    }

    /// Applies `name`, `policies` and `metadata`, where they are given.
    pub(super) fn update(
        &self,
        is_new: bool,
        name: &mut String,
        policies: &mut Vec<String>,
        metadata: &mut BTreeMap<String, String>,
    ) -> Result<()> {
        let given = self.text("name")?;
        // Policies refer to the stored spelling, so only a write by id changes it.
        let is_by_id = !self.text("id")?.is_empty() && self.call.param("name").is_empty();
        if !given.is_empty() && (is_new || is_by_id) {
            *name = given;
        }
        if let Some(given) = self.set("policies")? {
            let given: BTreeSet<_> = given.iter().map(|name| name.to_lowercase()).collect();
            if given.contains("root") {
                return bad("policies cannot contain root");
            }
            if POLICIES_BYTES_MAX < given.iter().map(String::len).sum() {
                return bad(format!("policy names exceed {POLICIES_BYTES_MAX} bytes"));
            }
            *policies = given.into_iter().collect();
        }
        if let Some(given) = self.pairs("metadata")? {
            let is_allowed =
                |letter: char| letter.is_ascii_alphanumeric() || "=/+_-".contains(letter);
            if let Some(key) = given
                .keys()
                .find(|key| key.starts_with("vault-") || !key.chars().all(is_allowed))
            {
                return rejected(format!(
                    "invalid metadata key {key:?}: use letters, digits and =/+_-, without the prefix vault-"
                ));
            }
            *metadata = given;
        }
        Ok(())
    }
}

/// Bad input to which OpenBao responds with status 500.
pub(super) fn rejected<T>(text: impl Into<String>) -> Result<T> {
    Err(VaultError::Internal(text.into()))
}

pub(super) fn is_local(mount: &MountEntry) -> bool {
    mount.info().get("local") == Some(&true.into())
}

pub(super) fn check_name(name: &str) -> Result<()> {
    match name.len() <= NAME_BYTES_MAX {
        true => Ok(()),
        false => bad(format!("a name or id exceeds {NAME_BYTES_MAX} bytes")),
    }
}

pub(super) fn check_metadata_size(pairs: &BTreeMap<String, String>) -> Result<()> {
    let fits =
        |(key, value): (&String, &String)| (1..=128).contains(&key.len()) && value.len() <= 512;
    match pairs.len() <= 64 && pairs.iter().all(fits) {
        true => Ok(()),
        false => rejected(
            "invalid metadata: the limits are 64 pairs, keys of 1 to 128 bytes and values of 512",
        ),
    }
}
