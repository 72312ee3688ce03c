//! Reading, listing and looking up entities, groups and aliases.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::input::Input;
use super::records::{Alias, Entity, Group, ROOT_NAMESPACE, Time};
use super::routes::Outcome;
use super::table::{Index, Record, Table};
use super::{Edit, IdentityStore};
use crate::logical::{VaultError, bad};
use crate::membership::timestamp::Timestamp;

/// A record as the API presents it.
pub(super) trait Shown: Record {
    fn table(store: &IdentityStore) -> &Table<Self>;
    fn shown(&self, input: &Input<'_>, store: &IdentityStore) -> Value;
    /// Its `key_info` in a list.
    fn summary(&self, input: &Input<'_>) -> Value;
}

impl Shown for Entity {
    fn table(store: &IdentityStore) -> &Table<Self> {
        &store.entities
    }

    fn shown(&self, input: &Input<'_>, store: &IdentityStore) -> Value {
        let direct = store.groups.find(Index::Member, &self.id);
        let count = direct.len();
        let groups = ids(&store.with_ancestors(direct));
        let aliases: Vec<_> = self
            .aliases
            .iter()
            .map(|alias| alias.shown(input))
            .collect();
        json!({
            "id": self.id,
            "name": self.name,
            "aliases": aliases,
            "disabled": self.disabled,
            "metadata": map_or_null(&self.metadata),
            "policies": self.policies,
            "merged_entity_ids": list_or_null(&self.merged_entity_ids),
            "group_ids": groups,
            "direct_group_ids": groups[..count],
            "inherited_group_ids": groups[count..],
            "namespace_id": ROOT_NAMESPACE,
            "creation_time": time(self.created),
            "last_update_time": time(self.updated),
        })
    }

    fn summary(&self, input: &Input<'_>) -> Value {
        let mut summary = json!({"name": self.name});
        if !self.aliases.is_empty() {
            summary["aliases"] = self
                .aliases
                .iter()
                .map(|alias| alias.with(input, json!({"id": alias.id})))
                .collect();
        }
        summary
    }
}

impl Shown for Group {
    fn table(store: &IdentityStore) -> &Table<Self> {
        &store.groups
    }

    fn shown(&self, input: &Input<'_>, store: &IdentityStore) -> Value {
        json!({
            "id": self.id,
            "name": self.name,
            "type": self.kind,
            "alias": self.alias.as_ref().map_or(json!({}), |alias| alias.shown(input)),
            "metadata": map_or_null(&self.metadata),
            "policies": list_or_null(&self.policies),
            "member_entity_ids": list_or_null(&self.member_entity_ids),
            "member_group_ids": list_or_null(&ids(&store.groups.find(Index::Parent, &self.id))),
            "parent_group_ids": list_or_null(&self.parent_group_ids),
            "modify_index": self.modify_index,
            "namespace_id": ROOT_NAMESPACE,
            "creation_time": time(self.created),
            "last_update_time": time(self.updated),
        })
    }

    fn summary(&self, input: &Input<'_>) -> Value {
        let mut summary = json!({
            "name": self.name,
            "num_member_entities": self.member_entity_ids.len(),
            "num_parent_groups": self.parent_group_ids.len(),
        });
        if let Some(alias) = &self.alias {
            summary["alias"] = alias.with(input, json!({"id": alias.id}));
        }
        summary
    }
}

impl Alias {
    /// `fields` with the alias's name and mount.
    fn with(&self, input: &Input<'_>, mut fields: Value) -> Value {
        fields["name"] = json!(self.name);
        fields["mount_accessor"] = json!(self.mount_accessor);
        if let Ok(mount) = input.mount(&self.mount_accessor) {
            fields["mount_path"] = json!(mount.api_path());
            fields["mount_type"] = json!(mount.kind());
        }
        fields
    }

    fn summary(&self, input: &Input<'_>) -> Value {
        let fields = json!({
            "canonical_id": self.canonical_id,
            "custom_metadata": map_or_null(&self.custom_metadata),
            "local": self.local,
        });
        self.with(input, fields)
    }

    fn shown(&self, input: &Input<'_>) -> Value {
        let mut fields = self.summary(input);
        fields["id"] = json!(self.id);
        fields["metadata"] = map_or_null(&self.metadata);
        fields["merged_from_canonical_ids"] = list_or_null(&self.merged_from);
        fields["creation_time"] = time(self.created);
        fields["last_update_time"] = time(self.updated);
        fields
    }
}

fn ids(groups: &[Arc<Group>]) -> Vec<String> {
    groups.iter().map(|group| group.id.clone()).collect()
}

fn list_or_null(list: &[String]) -> Value {
    json!((!list.is_empty()).then_some(list))
}

fn map_or_null(map: &BTreeMap<String, String>) -> Value {
    json!((!map.is_empty()).then_some(map))
}

fn time(time: Option<Time>) -> Value {
    let Time {
        seconds,
        nanoseconds,
    } = time.unwrap_or_default();
    Timestamp {
        seconds,
        nanoseconds,
    }
    .to_string()
    .into()
}

pub(super) fn read<T: Shown>(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let record = input
        .addressed(T::table(&edit.store))
        .ok_or(VaultError::NotFound)?;
    Ok(Some(record.shown(input, &edit.store)))
}

pub(super) fn read_alias<T: Shown>(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let (_, alias) = T::table(&edit.store)
        .alias(&input.text("id")?)
        .ok_or(VaultError::NotFound)?;
    let mut shown = alias.shown(input);
    shown["namespace_id"] = json!(ROOT_NAMESPACE);
    Ok(Some(shown))
}

pub(super) fn list_names<T: Shown>(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let (table, page) = (T::table(&edit.store), &input.call.page);
    let names = table.keys_from(Index::Spelling, &page.from);
    let names: Vec<_> = names.take(page.limit).collect();
    match table.is_empty() {
        true => Err(VaultError::NotFound),
        false => Ok(Some(json!({"keys": names}))),
    }
}

pub(super) fn list_ids<T: Shown>(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let page = &input.call.page;
    let records = T::table(&edit.store).records_from(&page.from);
    let info = records.map(|record| (record.id().to_owned(), record.summary(input)));
    with_key_info(info.take(page.limit).collect())
}

pub(super) fn list_aliases<T: Shown>(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let (table, page) = (T::table(&edit.store), &input.call.page);
    let ids = table.keys_from(Index::AliasId, &page.from);
    let info = ids.filter_map(|id| Some((id.to_owned(), table.alias(id)?.1.summary(input))));
    with_key_info(info.take(page.limit).collect())
}

fn with_key_info(info: Map<String, Value>) -> Outcome {
    if info.is_empty() {
        return Err(VaultError::NotFound);
    }
    let mut list = json!({"keys": info.keys().collect::<Vec<_>>()});
    list["key_info"] = Value::Object(info);
    Ok(Some(list))
}

pub(super) fn look_up<T: Shown>(input: &Input<'_>, edit: &mut Edit) -> Outcome {
    let table = T::table(&edit.store);
    let mut given = vec![
        "id",
        "name",
        "alias_id",
        "alias_name",
        "alias_mount_accessor",
    ];
    given.retain(|field| input.call.fields().has(field));
    let found = match given[..] {
        [] => return bad("query parameter not supplied"),
        ["id"] => table.get(&input.text("id")?).cloned(),
        ["name"] => table.named(&input.text("name")?),
        ["alias_id"] => table
            .alias(&input.text("alias_id")?)
            .map(|(owner, _)| owner),
        [name @ "alias_name", accessor] => table
            .alias_named(&input.text(accessor)?, &input.text(name)?)
            .map(|(owner, _)| owner),
        [_] => return bad("both 'alias_name' and 'alias_mount_accessor' needs to be set"),
        _ => {
            return bad("query parameter conflict; please supply distinct set of query parameters");
        }
    };
    Ok(found.map(|record| record.shown(input, &edit.store)))
}
