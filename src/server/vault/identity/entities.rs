//! Writing, deleting and merging entities.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::Edit;
use super::bucket::Kind;
use super::input::{Input, rejected};
use super::records::Entity;
use super::routes::Outcome;
use super::table::Index;
use crate::logical::{VaultError, bad};

pub(super) fn write(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let known = input.written(&edit.store.entities, "entity not found from id")?;
    let is_new = known.is_none();
    let mut entity = known.unwrap_or_else(|| edit.new_entity());
    input.update(
        is_new,
        &mut entity.name,
        &mut entity.policies,
        &mut entity.metadata,
    )?;
    entity.disabled = input
        .call
        .fields()
        .boolean("disabled")?
        .unwrap_or(entity.disabled);
    let created = json!({"id": entity.id, "name": entity.name, "aliases": null});
    edit.put_entity(entity);
    Ok(is_new.then_some(created))
}

pub(super) fn delete(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    if let Some(entity) = input.addressed(&edit.store.entities) {
        remove(edit, &BTreeSet::from([entity.id.clone()]), None);
    }
    Ok(None)
}

/// Commits a few buckets at a time, because all of them may not fit one transaction.
pub(super) fn batch_delete(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    const BUCKETS_MAX: usize = 7;
    let ids = input.set("entity_ids")?.unwrap_or_default();
    if ids.is_empty() {
        return bad("missing entity ids to delete");
    }
    let mut buckets: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for id in ids
        .into_iter()
        .filter(|id| edit.store.entities.get(id).is_some())
    {
        buckets
            .entry(Kind::Entities.slot(&id))
            .or_default()
            .push(id);
    }
    edit.is_partial = BUCKETS_MAX < buckets.len();
    remove(
        edit,
        &buckets.into_values().take(BUCKETS_MAX).flatten().collect(),
        None,
    );
    Ok(None)
}

/// Deletes entities. `heir` takes their place in groups.
pub(super) fn remove(edit: &mut Edit, ids: &BTreeSet<String>, heir: Option<&String>) {
    for id in ids {
        for group in edit.store.groups.find(Index::Member, id) {
            edit.change_group(&group.id, |group| {
                group
                    .member_entity_ids
                    .retain(|id| !ids.contains(id) && Some(id) != heir);
                group.member_entity_ids.extend(heir.cloned());
            });
        }
        edit.delete_entity(id);
    }
}

pub(super) fn merge(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let target_id = input.text("to_entity_id")?;
    let source_ids = input.set("from_entity_ids")?.unwrap_or_default();
    let keep = input
        .set("conflicting_alias_ids_to_keep")?
        .unwrap_or_default();
    let force = input.call.fields().boolean("force")? == Some(true);
    if target_id.is_empty() {
        return bad("missing entity id to merge to");
    }
    if source_ids.is_empty() {
        return bad("missing entity ids to merge from");
    }
    let Some(mut target) = edit.store.entities.copy(&target_id) else {
        return bad("entity id to merge to is invalid");
    };
    if 1 < source_ids.len() && 1 < keep.len() {
        return bad("to resolve alias conflicts, merge one entity at a time");
    }
    if source_ids.contains(&target_id) {
        return bad("to_entity_id should not be present in from_entity_ids");
    }
    for id in &source_ids {
        let Some(source) = edit.store.entities.copy(id) else {
            return bad("entity id to merge from is invalid");
        };
        absorb(&mut target, source, &keep, force)?;
    }
    remove(edit, &source_ids, Some(&target_id));
    edit.put_entity(target);
    Ok(None)
}

/// As in OpenBao, the source's policies and metadata are dropped.
fn absorb(
    target: &mut Entity,
    source: Entity,
    keep: &BTreeSet<String>,
    force: bool,
) -> Result<(), VaultError> {
    for (method, secret) in source.mfa_secrets {
        if target.mfa_secrets.insert(method.clone(), secret).is_some() && !force {
            return rejected(format!(
                "conflicting MFA config ID {method:?} in entity ID {:?}",
                source.id
            ));
        }
    }
    for mut alias in source.aliases {
        alias.merged_from.push(source.id.clone());
        match target
            .aliases
            .iter_mut()
            .find(|own| own.mount_accessor == alias.mount_accessor)
        {
            None => target.aliases.push(alias),
            Some(own) if keep.contains(&own.id) => {}
            Some(own) if keep.contains(&alias.id) => *own = alias,
            Some(own) => {
                return bad(format!(
                    "aliases {} and {} have the same mount accessor: name one of them in \
                     conflicting_alias_ids_to_keep",
                    own.id, alias.id
                ));
            }
        }
    }
    target.merged_entity_ids.extend(source.merged_entity_ids);
    target.merged_entity_ids.push(source.id);
    Ok(())
}
