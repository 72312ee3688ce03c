//! The entity, alias and external group memberships that a login creates or updates.

use std::collections::BTreeSet;

use super::records::{Alias, EXTERNAL, Entity, Time};
use super::table::Index;
use super::{Edit, Identity, IdentityStore, input};
use crate::logical::{Grant, bad};
use crate::vault::Result;
use crate::vault::mounts::MountEntry;
use crate::vault::storage::{Batch, Session, Storage};

/// As much as a JWT can hold. Many entities share one storage entry.
const METADATA_BYTES_MAX: usize = 48 << 10;

/// The identity of a login. Adds to `batch` only what has changed since the last one.
pub(crate) async fn identity_of_grant(
    storage: &Storage,
    session: &Session,
    mount: &MountEntry,
    grant: &Grant,
    batch: &mut Batch<'_>,
) -> Result<Identity> {
    // Version 0.1.0 serves userpass, and refuses every token that has an entity.
    if mount.is_auth_method_of_0_1()
        && grant.alias_custom_metadata.is_empty()
        && storage.require_upgraded_cluster("identity").is_err()
    {
        return IdentityStore::read(session)
            .await?
            .of_login(mount, &grant.name);
    }
    let mut edit = Edit::begin(session).await?;
    let id = edit.ensure_alias(mount, grant)?;
    edit.set_external_groups(mount.accessor(), &id, &grant.group_aliases);
    let identity = edit.store.of_login(mount, &grant.name)?;
    edit.write(batch)?;
    Ok(identity)
}

impl IdentityStore {
    /// Keeps the `names` that are group aliases of a mount. A lease stores only these, so
    /// that a renewal cannot join a group whose alias is newer than the login.
    pub(crate) fn retain_group_aliases(&self, accessor: &str, names: &mut Vec<String>) {
        names.retain(|name| self.groups.alias_named(accessor, name).is_some());
    }
}

impl Edit {
    /// Applies the group aliases of a lease again, and drops those that no longer exist.
    pub(crate) fn renew_groups(
        &mut self,
        entity_id: &str,
        accessor: &str,
        names: &mut Vec<String>,
    ) {
        self.store.retain_group_aliases(accessor, names);
        if let Some(entity) = self.store.entity(entity_id) {
            self.set_external_groups(accessor, &entity.id, names);
        }
    }

    /// The entity with its groups after the changes so far, if it may act.
    pub(crate) fn identity(&self, entity_id: &str) -> Option<Identity> {
        self.store.of_entity(entity_id).ok()
    }

    /// The identity of a token that is created with `entity_alias`.
    pub(crate) fn token_alias(&mut self, mount: &MountEntry, name: &str) -> Result<Identity> {
        let grant = Grant {
            name: name.to_owned(),
            ..Grant::default()
        };
        let id = self.ensure_alias(mount, &grant)?;
        self.store.of_entity(&id)
    }

    /// Returns the id of the alias's entity.
    fn ensure_alias(&mut self, mount: &MountEntry, grant: &Grant) -> Result<String> {
        let (name, metadata) = (grant.name.as_str(), &grant.alias_metadata);
        if name.is_empty() {
            return bad("missing name in alias");
        }
        let (mut entity, mut alias) = match self.store.entities.alias_named(mount.accessor(), name)
        {
            Some((entity, alias)) if alias.metadata == *metadata => return Ok(entity.id.clone()),
            Some((entity, alias)) => (Entity::clone(&entity), alias),
            None => {
                input::check_name(name)?;
                input::check_metadata_size(&grant.alias_custom_metadata)?;
                let alias = Alias {
                    name: name.to_owned(),
                    mount_accessor: mount.accessor().to_owned(),
                    mount_path: mount.api_path(),
                    mount_type: mount.kind().to_owned(),
                    custom_metadata: grant.alias_custom_metadata.clone(),
                    local: input::is_local(mount),
                    ..Alias::new()
                };
                (self.new_entity(), alias)
            }
        };
        if METADATA_BYTES_MAX
            < metadata
                .iter()
                .map(|(key, text)| key.len() + text.len())
                .sum()
        {
            return bad(format!(
                "the login's metadata exceeds {METADATA_BYTES_MAX} bytes"
            ));
        }
        alias.metadata.clone_from(metadata);
        alias.updated = Some(Time::now());
        entity.set_alias(alias);
        let id = entity.id.clone();
        self.put_entity(entity);
        Ok(id)
    }

    /// Memberships that come from another auth mount stay.
    fn set_external_groups(&mut self, accessor: &str, entity_id: &str, names: &[String]) {
        let named = names
            .iter()
            .filter_map(|name| self.store.groups.alias_named(accessor, name));
        let mut joined: BTreeSet<String> = named
            .filter(|(group, _)| group.kind == EXTERNAL)
            .map(|(group, _)| group.id.clone())
            .collect();
        for group in self.store.groups.find(Index::Member, entity_id) {
            let is_managed = group.kind == EXTERNAL
                && group
                    .alias
                    .as_ref()
                    .is_none_or(|alias| alias.mount_accessor == accessor);
            if !joined.remove(&group.id) && is_managed {
                self.change_group(&group.id, |group| {
                    group.member_entity_ids.retain(|id| id != entity_id)
                });
            }
        }
        for id in joined {
            self.change_group(&id, |group| {
                group.member_entity_ids.push(entity_id.to_owned())
            });
        }
    }
}
