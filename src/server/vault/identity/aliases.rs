//! Writing and deleting the aliases of entities and groups, which are stored in their owners.

use serde_json::json;

use super::Edit;
use super::input::{Input, is_local, rejected};
use super::records::{Alias, EXTERNAL, Entity, Group, Time};
use super::routes::Outcome;
use super::table::{Record, Table};
use crate::logical::{VaultError, bad};

impl Entity {
    pub(super) fn set_alias(&mut self, alias: Alias) {
        match self.aliases.iter_mut().find(|own| own.id == alias.id) {
            Some(own) => *own = alias,
            None => self.aliases.push(alias),
        }
    }
}

/// `known` or a new alias, with the fields that the request sets.
fn requested(input: &Input<'_>, known: Option<&Alias>) -> Result<Alias, VaultError> {
    let mut alias = known.cloned().unwrap_or_else(Alias::new);
    for (field, value) in [
        ("name", &mut alias.name),
        ("mount_accessor", &mut alias.mount_accessor),
        ("canonical_id", &mut alias.canonical_id),
    ] {
        let given = input.text(field)?;
        if !given.is_empty() {
            *value = given;
        }
    }
    Ok(alias)
}

fn is_taken<T: Record>(table: &Table<T>, alias: &Alias) -> bool {
    table
        .alias_named(&alias.mount_accessor, &alias.name)
        .is_some_and(|(_, other)| other.id != alias.id)
}

pub(super) fn write_of_entity(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let (id, entities) = (input.text("id")?, &edit.store.entities);
    let known = match id.as_str() {
        "" => entities.alias_named(&input.text("mount_accessor")?, &input.text("name")?),
        id => Some(
            entities
                .alias(id)
                .map_or_else(|| bad("invalid alias ID provided"), Ok)?,
        ),
    };
    let known = known.map(|(_, alias)| alias);
    let mut alias = requested(input, known.as_ref())?;
    if input.text("canonical_id")?.is_empty() && !input.text("entity_id")?.is_empty() {
        alias.canonical_id = input.text("entity_id")?;
    }
    match input.pairs("custom_metadata")? {
        Some(pairs) => {
            if pairs
                .keys()
                .chain(pairs.values())
                .any(|text| text.is_empty() || text.contains(char::is_control))
            {
                return rejected(
                    "invalid metadata: custom_metadata must be printable and not empty",
                );
            }
            alias.custom_metadata = pairs;
        }
        None if id.is_empty() => alias.custom_metadata.clear(),
        None => {}
    }
    if alias.name.is_empty() || alias.mount_accessor.is_empty() {
        return bad("'id' or 'mount_accessor' and 'name' must be provided");
    }
    if known.as_ref() == Some(&alias) {
        return Ok(None);
    }
    alias.local = is_local(input.mount(&alias.mount_accessor)?);
    if is_taken(entities, &alias) {
        return bad("alias with combination of mount accessor and name already exists");
    }
    let mut owner = match entities.copy(&alias.canonical_id) {
        Some(entity) => entity,
        None if alias.canonical_id.is_empty() => edit.new_entity(),
        None => return bad("invalid canonical ID"),
    };
    if owner
        .aliases
        .iter()
        .any(|own| own.id != alias.id && own.mount_accessor == alias.mount_accessor)
    {
        return bad("Alias already exists for requested entity and mount accessor");
    }
    if known.is_some_and(|known| known.canonical_id != owner.id) {
        if alias.local {
            return bad("local aliases can't be moved between entities");
        }
        detach(edit, &alias.id);
    }
    let written = json!({"id": alias.id, "canonical_id": owner.id});
    alias.updated = Some(Time::now());
    owner.set_alias(alias);
    edit.put_entity(owner);
    Ok(Some(written))
}

pub(super) fn delete_of_entity(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    detach(edit, &input.text("id")?);
    Ok(None)
}

fn detach(edit: &mut Edit, id: &str) {
    if let Some((owner, _)) = edit.store.entities.alias(id) {
        let mut owner = Entity::clone(&owner);
        owner.aliases.retain(|alias| alias.id != id);
        edit.put_entity(owner);
    }
}

pub(super) fn write_of_group(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let (id, groups) = (input.text("id")?, &edit.store.groups);
    let (former, known) = groups.alias(&id).unzip();
    if known.is_none() && !id.is_empty() {
        return bad("invalid group alias ID");
    }
    if input.text("name")?.is_empty() {
        return bad("missing alias name");
    }
    if input.text("mount_accessor")?.is_empty() {
        return bad("missing mount_accessor");
    }
    let mut alias = requested(input, known.as_ref())?;
    if known.as_ref() == Some(&alias) {
        return Ok(None);
    }
    let mut owner = match groups.copy(&alias.canonical_id) {
        Some(group) if group.kind == EXTERNAL => group,
        Some(_) => return bad("alias can't be set on an internal group"),
        None if alias.canonical_id.is_empty() => Group {
            kind: EXTERNAL.to_owned(),
            ..edit.new_group()
        },
        None => return bad("invalid group ID given in 'canonical_id'"),
    };
    if is_local(input.mount(&alias.mount_accessor)?) {
        return bad(format!(
            "mount accessor {:?} is a local mount",
            alias.mount_accessor
        ));
    }
    if is_taken(groups, &alias) {
        return bad("combination of mount and group alias name is already in use");
    }
    if let Some(former) = former.filter(|former| former.id != owner.id) {
        edit.change_group(&former.id, |group| group.alias = None);
    }
    let written = json!({"id": alias.id, "canonical_id": owner.id});
    alias.canonical_id.clone_from(&owner.id);
    alias.updated = Some(Time::now());
    owner.alias = Some(alias);
    edit.put_group(owner);
    Ok(Some(written))
}

pub(super) fn delete_of_group(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    if let Some((owner, _)) = edit.store.groups.alias(&input.text("id")?) {
        edit.change_group(&owner.id, |group| group.alias = None);
    }
    Ok(None)
}
