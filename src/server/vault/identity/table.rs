//! Records with their indexes. A clone shares its structure with the original.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use super::records::{Alias, Entity, Group};
use crate::vault::uuid;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Index {
    Name,
    /// Names as they are spelled, which is the order of lists.
    Spelling,
    AliasId,
    AliasName,
    /// Entities by the ids that were merged into them.
    Merged,
    /// Groups by member entity.
    Member,
    /// Groups by parent group.
    Parent,
}

/// An entity or a group.
pub(super) trait Record: Clone + PartialEq {
    const NOUN: &'static str;
    fn id(&self) -> &str;
    fn name(&self) -> &str;
    fn aliases(&self) -> &[Alias];
    /// The ids of other records that it is indexed by.
    fn links(&self) -> Vec<(Index, &[String])>;
}

impl Record for Entity {
    const NOUN: &'static str = "entity";

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn aliases(&self) -> &[Alias] {
        &self.aliases
    }

    fn links(&self) -> Vec<(Index, &[String])> {
        vec![(Index::Merged, &self.merged_entity_ids)]
    }
}

impl Record for Group {
    const NOUN: &'static str = "group";

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn aliases(&self) -> &[Alias] {
        self.alias.as_slice()
    }

    fn links(&self) -> Vec<(Index, &[String])> {
        vec![
            (Index::Member, &self.member_entity_ids),
            (Index::Parent, &self.parent_group_ids),
        ]
    }
}

/// Lowercases one character at a time, as Go does, so that OpenBao finds no duplicate names.
pub(super) fn folded(name: &str) -> String {
    name.chars()
        .filter_map(|letter| letter.to_lowercase().next())
        .collect()
}

fn keys_of(record: &impl Record) -> BTreeSet<(Index, String)> {
    let mut keys = vec![
        (Index::Name, folded(record.name())),
        (Index::Spelling, record.name().to_owned()),
    ];
    for alias in record.aliases() {
        keys.push((Index::AliasId, alias.id.clone()));
        keys.push((Index::AliasName, folded(&alias.name)));
    }
    for (index, ids) in record.links() {
        keys.extend(ids.iter().map(|id| (index, id.clone())));
    }
    keys.into_iter().collect()
}

#[derive(Clone, Default)]
pub(super) struct Table<T> {
    records: OrdMap<Arc<str>, Arc<T>>,
    /// Index, key and record id.
    indexes: OrdSet<(Index, Arc<str>, Arc<str>)>,
}

impl<T: Record> Table<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The records whose ids do not sort before `first`, in that order.
    pub(super) fn records_from(&self, first: &str) -> impl Iterator<Item = &Arc<T>> {
        let from = (Bound::Included(Arc::<str>::from(first)), Bound::Unbounded);
        self.records.range(from).map(|(_, record)| record)
    }

    /// The keys of `index` that do not sort before `first`, in order.
    pub(super) fn keys_from(&self, index: Index, first: &str) -> impl Iterator<Item = &str> {
        let first: (Index, Arc<str>, Arc<str>) = (index, first.into(), "".into());
        let entries = self.indexes.range(first..);
        entries.map_while(move |entry| (entry.0 == index).then_some(&*entry.1))
    }

    /// Each record that differs, as it is in `earlier` and here. Shared parts are skipped.
    pub(super) fn changes<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = [Option<&'a T>; 2]> {
        earlier.records.diff(&self.records).map(|item| match item {
            DiffItem::Add(_, new) => [None, Some(&**new)],
            DiffItem::Update { old, new } => [Some(&**old.1), Some(&**new.1)],
            DiffItem::Remove(_, old) => [Some(&**old), None],
        })
    }

    pub(super) fn get(&self, id: &str) -> Option<&Arc<T>> {
        self.records.get(id)
    }

    pub(super) fn copy(&self, id: &str) -> Option<T> {
        self.get(id).map(|record| T::clone(record))
    }

    pub(super) fn find(&self, index: Index, key: &str) -> Vec<Arc<T>> {
        let first: (Index, Arc<str>, Arc<str>) = (index, key.into(), "".into());
        let entries = self
            .indexes
            .range(first..)
            .take_while(|entry| entry.0 == index && *entry.1 == *key);
        entries
            .filter_map(|entry| self.get(&entry.2).cloned())
            .collect()
    }

    /// Ignores case, unless restored data has names that differ in nothing else.
    pub(super) fn named(&self, name: &str) -> Option<Arc<T>> {
        self.find(Index::Name, &folded(name))
            .into_iter()
            .min_by_key(|record| record.name() != name)
    }

    pub(super) fn alias(&self, id: &str) -> Option<(Arc<T>, Alias)> {
        let owner = self.find(Index::AliasId, id).pop()?;
        let alias = owner.aliases().iter().find(|alias| alias.id == id)?.clone();
        Some((owner, alias))
    }

    /// Treats case as [`Self::named`] does.
    pub(super) fn alias_named(&self, accessor: &str, name: &str) -> Option<(Arc<T>, Alias)> {
        let key = folded(name);
        let owners = self.find(Index::AliasName, &key);
        owners
            .iter()
            .flat_map(|owner| owner.aliases().iter().map(move |alias| (owner, alias)))
            .filter(|(_, alias)| alias.mount_accessor == accessor && folded(&alias.name) == key)
            .min_by_key(|(_, alias)| alias.name != name)
            .map(|(owner, alias)| (Arc::clone(owner), alias.clone()))
    }

    pub(super) fn unused_name(&self) -> String {
        loop {
            let name = format!("{}_{}", T::NOUN, &uuid()[..8]);
            if self.named(&name).is_none() {
                return name;
            }
        }
    }

    /// Replaces or removes a record.
    pub(super) fn set(&mut self, id: &str, record: Option<T>) {
        let id: Arc<str> = id.into();
        let after = record.as_ref().map(keys_of).unwrap_or_default();
        let before = match record {
            Some(record) => self.records.insert(Arc::clone(&id), Arc::new(record)),
            None => self.records.remove(&id),
        };
        let before = before.as_deref().map(keys_of).unwrap_or_default();
        let entry = |(index, key): &(Index, String)| {
            (*index, Arc::<str>::from(key.as_str()), Arc::clone(&id))
        };
        for key in before.difference(&after) {
            self.indexes.remove(&entry(key));
        }
        self.indexes.extend(after.difference(&before).map(entry));
    }
}
