//! Changes to a private copy of the store, which become one transaction.

use std::collections::BTreeMap;

use prost::Message;

use super::bucket::{Kind, Slot};
use super::records::{Entity, Group, LocalAliases, ROOT_NAMESPACE, Time};
use super::store::{IdentityStore, VERSIONS};
use crate::vault::storage::{Batch, Session};
use crate::vault::{VaultError, uuid};

pub(in crate::vault) struct Edit {
    /// Its tables include the changes; its buckets do not.
    pub(super) store: IdentityStore,
    /// Encoded records by id; `None` deletes one.
    changes: BTreeMap<Slot, BTreeMap<String, Option<Vec<u8>>>>,
    /// The handler has more to do, and runs again after the commit.
    pub(super) is_partial: bool,
}

impl Edit {
    pub(in crate::vault) async fn begin(session: &Session) -> Result<Self, VaultError> {
        let store = IdentityStore::clone(&*IdentityStore::read(session).await?);
        Ok(Self {
            store,
            changes: BTreeMap::new(),
            is_partial: false,
        })
    }

    pub(super) fn new_entity(&self) -> Entity {
        Entity {
            id: uuid(),
            name: self.store.entities.unused_name(),
            ..Entity::default()
        }
    }

    pub(super) fn new_group(&self) -> Group {
        Group {
            id: uuid(),
            name: self.store.groups.unused_name(),
            ..Group::default()
        }
    }

    pub(super) fn put_entity(&mut self, mut entity: Entity) {
        let id = entity.id.clone();
        entity.updated = Some(Time::now());
        entity.created = entity.created.or(entity.updated);
        entity.bucket_key = Kind::Entities.slot(&id).key();
        ROOT_NAMESPACE.clone_into(&mut entity.namespace_id);
        for alias in &mut entity.aliases {
            alias.canonical_id.clone_from(&id);
            alias.local_bucket_key = Kind::LocalAliases.slot(&id).key();
        }
        self.store.entities.set(&id, Some(entity.clone()));
        let aliases: Vec<_> = entity.aliases.extract_if(.., |alias| alias.local).collect();
        let local = (!aliases.is_empty()).then(|| LocalAliases { aliases }.encode_to_vec());
        self.record(Kind::LocalAliases, &id, local);
        self.record(Kind::Entities, &id, Some(entity.encode_to_vec()));
    }

    pub(super) fn put_group(&mut self, mut group: Group) {
        let id = group.id.clone();
        group.updated = Some(Time::now());
        group.created = group.created.or(group.updated);
        group.bucket_key = Kind::Groups.slot(&id).key();
        group.modify_index = group.modify_index.saturating_add(1);
        ROOT_NAMESPACE.clone_into(&mut group.namespace_id);
        self.record(Kind::Groups, &id, Some(group.encode_to_vec()));
        self.store.groups.set(&id, Some(group));
    }

    pub(super) fn change_group(&mut self, id: &str, change: impl FnOnce(&mut Group)) {
        if let Some(mut group) = self.store.groups.copy(id) {
            change(&mut group);
            self.put_group(group);
        }
    }

    pub(super) fn delete_entity(&mut self, id: &str) {
        self.store.entities.set(id, None);
        self.record(Kind::Entities, id, None);
        self.record(Kind::LocalAliases, id, None);
    }

    pub(super) fn delete_group(&mut self, id: &str) {
        self.store.groups.set(id, None);
        self.record(Kind::Groups, id, None);
    }

    fn record(&mut self, kind: Kind, id: &str, bytes: Option<Vec<u8>>) {
        let slot = kind.slot(id);
        let is_stored = self
            .store
            .buckets
            .get(&slot)
            .is_some_and(|items| items.contains_key(id));
        if bytes.is_some() || is_stored || self.changes.contains_key(&slot) {
            self.changes
                .entry(slot)
                .or_default()
                .insert(id.to_owned(), bytes);
        }
    }

    /// Adds the changes to `batch`, which then conflicts with every other identity write.
    /// That keeps names unique and groups free of cycles.
    pub(in crate::vault) fn write(self, batch: &mut Batch<'_>) -> Result<(), VaultError> {
        let mut store = self.store;
        if self.changes.is_empty() {
            return Ok(());
        }
        let missing = || VaultError::Internal("the identity mount is missing".to_owned());
        let prefix = store.prefix.ok_or_else(missing)?;
        for (slot, changes) in self.changes {
            let mut items = store
                .buckets
                .get(&slot)
                .map(|items| (**items).clone())
                .unwrap_or_default();
            for (id, bytes) in changes {
                match bytes {
                    Some(bytes) => items.insert(id, bytes.into()),
                    None => items.remove(&id),
                };
            }
            let path = format!("{prefix}{}", slot.key());
            match items.is_empty() {
                true => batch.delete(&path),
                false => batch.put(&path, &slot.encode(items)?),
            }
            let count = &mut store.versions.counts[slot.index()];
            *count = count.wrapping_add(1);
        }
        batch.expect(VERSIONS, store.stored_versions.as_deref());
        batch.put(VERSIONS, &store.versions.encode_to_vec());
        Ok(())
    }
}
