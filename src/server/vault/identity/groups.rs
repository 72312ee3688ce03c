//! Writing and deleting groups. A group stores its member entities and its parent groups.

use std::collections::BTreeSet;

use serde_json::json;

use super::Edit;
use super::input::{Input, rejected};
use super::records::{EXTERNAL, INTERNAL};
use super::routes::Outcome;
use super::table::Index;
use crate::logical::{VaultError, bad};

pub(super) fn write(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let known = input.written(&edit.store.groups, "invalid group ID")?;
    let is_new = known.is_none();
    let mut group = known.unwrap_or_else(|| edit.new_group());
    input.update(
        is_new,
        &mut group.name,
        &mut group.policies,
        &mut group.metadata,
    )?;
    group.kind = match (group.kind.as_str(), input.text("type")?.as_str()) {
        ("" | INTERNAL, "" | INTERNAL) => INTERNAL.to_owned(),
        ("" | EXTERNAL, "" | EXTERNAL) => EXTERNAL.to_owned(),
        ("", other) => return bad(format!("invalid group type {other:?}")),
        _ => return bad("group type cannot be changed"),
    };
    if let Some(ids) = input.set("member_entity_ids")? {
        if group.kind == EXTERNAL {
            return bad("member entities can't be set manually for external groups");
        }
        if let Some(id) = ids.iter().find(|id| edit.store.entities.get(id).is_none()) {
            return rejected(format!("invalid entity ID {id:?}"));
        }
        group.member_entity_ids = ids.into_iter().collect();
    }
    if let Some(ids) = input.set("member_group_ids")? {
        if group.kind == EXTERNAL {
            return bad("member groups can't be set for external groups");
        }
        set_member_groups(edit, &group.id, ids)?;
    }
    let created = json!({"id": group.id, "name": group.name});
    edit.put_group(group);
    Ok(is_new.then_some(created))
}

pub(super) fn delete(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    // As in OpenBao, member groups keep the id of a deleted parent, which has no effect.
    if let Some(group) = input.addressed(&edit.store.groups) {
        edit.delete_group(&group.id);
    }
    Ok(None)
}

fn set_member_groups(
    edit: &mut Edit,
    parent: &str,
    mut ids: BTreeSet<String>,
) -> Result<(), VaultError> {
    if ids.contains(parent) {
        return rejected(format!(
            "member group ID {parent:?} is same as the ID of the group"
        ));
    }
    for member in edit.store.groups.find(Index::Parent, parent) {
        if !ids.remove(&member.id) {
            edit.change_group(&member.id, |group| {
                group.parent_group_ids.retain(|id| id != parent)
            });
        }
    }
    let ancestors = edit
        .store
        .with_ancestors(edit.store.groups.get(parent).into_iter().cloned().collect());
    if let Some(group) = ancestors.iter().find(|group| ids.contains(&group.id)) {
        return bad(format!(
            "cyclic relationship detected for member group ID {:?}",
            group.id
        ));
    }
    for id in ids {
        if edit.store.groups.get(&id).is_none() {
            return rejected(format!("invalid member group ID {id:?}"));
        }
        edit.change_group(&id, |group| group.parent_group_ids.push(parent.to_owned()));
    }
    Ok(())
}
