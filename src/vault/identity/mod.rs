//! Entities and groups restored from Vault or OpenBao, as far as authorization needs them.
//!
//! Holdfast enforces them but has no API that changes them. Only a restore does, so
//! the store is read once per restore.

mod records;
mod selectors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::VaultError;
use super::mounts::{MountEntry, MountTable};
use super::storage::Session;
use records::{Alias, Entity, Group, LocalAliases, MfaEnforcement, read_all, unpack};
pub(super) use selectors::Selected;

const MFA_ENFORCEMENTS: &str = "sys/login-mfa/enforcement/";

/// The stored entities, groups and login MFA enforcements of the root namespace.
#[derive(Default)]
pub(super) struct IdentityStore {
    /// By id, including the ids of entities that were merged into another.
    entities: BTreeMap<String, Arc<Entity>>,
    /// By mount accessor and lowercase alias name.
    aliases: BTreeMap<(String, String), Arc<Entity>>,
    groups: BTreeMap<String, Arc<Group>>,
    /// The ids of the groups that an entity is a direct member of.
    memberships: BTreeMap<String, Vec<String>>,
    enforcements: Vec<MfaEnforcement>,
}

/// The store, with the restore epoch in which it was read.
#[derive(Default)]
pub(super) struct IdentityCache(tokio::sync::Mutex<Option<(u64, Arc<IdentityStore>)>>);

/// An entity with its direct and inherited groups. For a login without a stored entity,
/// only the alias is known and the entity's id is empty.
pub(super) struct Identity {
    entity: Arc<Entity>,
    groups: Vec<Arc<Group>>,
}

impl IdentityStore {
    pub(super) async fn read(session: &Session) -> Result<Arc<Self>, VaultError> {
        let epoch = session.reader.restore_epoch();
        let mut cached = session.unsealed.identities.0.lock().await;
        if let Some((read_in, store)) = &*cached
            && *read_in == epoch
        {
            return Ok(Arc::clone(store));
        }
        let store = Arc::new(Self::load(session).await?);
        *cached = Some((epoch, Arc::clone(&store)));
        Ok(store)
    }

    async fn load(session: &Session) -> Result<Self, VaultError> {
        let mut store = Self {
            enforcements: read_all(session, MFA_ENFORCEMENTS).await?,
            ..Self::default()
        };
        let table = MountTable::read(session).await?;
        let Some(mount) = table.at("identity/") else {
            return Ok(store);
        };
        let buckets = |kind: &str| format!("{}packer/{kind}buckets/", mount.entry.data_prefix());
        let is_root = |namespace: &str| ["", "root"].contains(&namespace);

        let lists: Vec<LocalAliases> =
            unpack(session, &buckets("local-aliases/"), ".LocalAliases").await?;
        let mut local: BTreeMap<String, Vec<Alias>> = BTreeMap::new();
        for alias in lists.into_iter().flat_map(|list| list.aliases) {
            local
                .entry(alias.entity_id.clone())
                .or_default()
                .push(alias);
        }
        for mut entity in unpack::<Entity>(session, &buckets(""), ".Entity").await? {
            entity
                .aliases
                .extend(local.remove(&entity.id).unwrap_or_default());
            if is_root(&entity.namespace_id) {
                store.index(&Arc::new(entity));
            }
        }
        let groups: Vec<Group> = unpack(session, &buckets("group/"), ".Group").await?;
        for group in groups
            .into_iter()
            .filter(|group| is_root(&group.namespace_id))
        {
            for member in &group.member_entity_ids {
                store
                    .memberships
                    .entry(member.clone())
                    .or_default()
                    .push(group.id.clone());
            }
            store.groups.insert(group.id.clone(), Arc::new(group));
        }
        Ok(store)
    }

    fn index(&mut self, entity: &Arc<Entity>) {
        for id in &entity.merged_entity_ids {
            self.entities
                .entry(id.clone())
                .or_insert_with(|| Arc::clone(entity));
        }
        self.entities.insert(entity.id.clone(), Arc::clone(entity));
        for alias in &entity.aliases {
            let key = (alias.mount_accessor.clone(), alias.name.to_lowercase());
            // Of aliases that differ only in case, a login gets the lowercase one.
            if key.1 == alias.name || !self.aliases.contains_key(&key) {
                self.aliases.insert(key, Arc::clone(entity));
            }
        }
    }

    /// Whether nothing here can restrict or widen a login.
    pub(super) fn is_empty(&self) -> bool {
        self.entities.is_empty() && self.groups.is_empty() && self.enforcements.is_empty()
    }

    pub(super) fn enforcement_names(&self) -> impl Iterator<Item = &str> {
        self.enforcements
            .iter()
            .map(|enforcement| enforcement.name.as_str())
    }

    /// The identity of a token that names its entity.
    ///
    /// # Errors
    /// `Forbidden` if the entity is deleted or disabled.
    pub(super) fn of_entity(&self, id: &str) -> Result<Identity, VaultError> {
        let deleted = VaultError::Forbidden("permission denied: the token's entity does not exist");
        self.with_groups(Arc::clone(self.entities.get(id).ok_or(deleted)?))
    }

    /// The identity of `name`, which has presented only its first factor to `mount`.
    ///
    /// # Errors
    /// `Forbidden` if its entity is disabled or a login MFA enforcement covers it.
    pub(super) fn of_login(&self, mount: &MountEntry, name: &str) -> Result<Identity, VaultError> {
        let key = (mount.accessor().to_owned(), name.to_lowercase());
        let entity = self.aliases.get(&key).cloned().unwrap_or_else(|| {
            let (mount_accessor, name) = key;
            Arc::new(Entity {
                aliases: vec![Alias {
                    mount_accessor,
                    name,
                    ..Alias::default()
                }],
                ..Entity::default()
            })
        });
        let identity = self.with_groups(entity)?;
        let covers = |rule: &MfaEnforcement| {
            rule.mount_accessors
                .iter()
                .any(|accessor| accessor == mount.accessor())
                || rule.mount_types.iter().any(|kind| kind == mount.kind())
                || rule.entity_ids.contains(&identity.entity.id)
                || identity
                    .groups
                    .iter()
                    .any(|group| rule.group_ids.contains(&group.id))
        };
        if self.enforcements.iter().any(covers) {
            return Err(VaultError::Forbidden(
                "permission denied: login MFA is required, which Holdfast does not support",
            ));
        }
        Ok(identity)
    }

    fn with_groups(&self, entity: Arc<Entity>) -> Result<Identity, VaultError> {
        if entity.disabled {
            return Err(VaultError::Forbidden(
                "permission denied: the entity is disabled",
            ));
        }
        let mut pending: Vec<&String> = self
            .memberships
            .get(&entity.id)
            .into_iter()
            .flatten()
            .collect();
        let (mut seen, mut groups) = (BTreeSet::new(), Vec::new());
        while let Some(id) = pending.pop() {
            if seen.insert(id)
                && let Some(group) = self.groups.get(id)
            {
                pending.extend(&group.parent_group_ids);
                groups.push(Arc::clone(group));
            }
        }
        Ok(Identity { entity, groups })
    }
}

impl Identity {
    pub(super) fn entity_id(&self) -> &str {
        &self.entity.id
    }

    /// The policies of the entity and its groups. An identity never confers `root`.
    pub(super) fn policies(&self) -> BTreeSet<String> {
        let of_groups = self.groups.iter().flat_map(|group| &group.policies);
        let names = self.entity.policies.iter().chain(of_groups);
        names
            .map(|name| name.trim().to_lowercase())
            .filter(|name| name != "root")
            .collect()
    }

    /// Distinguishes this identity from all others within one restore epoch.
    pub(super) fn cache_key(&self) -> String {
        match self.entity.aliases.first() {
            Some(alias) if self.entity.id.is_empty() => {
                format!("{}/{}", alias.mount_accessor, alias.name)
            }
            _ => self.entity.id.clone(),
        }
    }
}
