//! Entities, aliases and groups: the `identity/` API, and the identity that a token acts as.

mod aliases;
mod bucket;
mod edit;
mod entities;
mod groups;
mod input;
mod login;
mod reads;
mod records;
pub(super) mod rollback;
mod routes;
mod selectors;
mod store;
mod table;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::vault::mounts::MountEntry;
use crate::vault::{Result, VaultError};
pub(super) use edit::Edit;
pub(super) use login::identity_of_grant;
use records::{Alias, Entity, Group, MfaEnforcement};
pub(super) use routes::{canonicalize, routes};
pub(super) use selectors::Selected;
pub(super) use store::IdentityStore;
use table::{Index, folded};

type Call = crate::vault::call::Call<()>;
type Route = crate::logical::Route<Call>;

/// An entity with its direct and inherited groups.
#[derive(Clone)]
pub(super) struct Identity {
    subject: Subject,
    groups: Vec<Arc<Group>>,
}

#[derive(Clone)]
enum Subject {
    /// For a login without a stored entity, the id is empty and only the alias is set.
    Entity(Arc<Entity>),
    /// A token without an entity id whose login cannot be traced. The entities that it
    /// might belong to restrict it, and grant it nothing.
    Lost {
        name: Option<String>,
        candidates: Vec<Arc<Entity>>,
    },
}

impl IdentityStore {
    /// Whether nothing here can restrict or widen a login.
    pub(super) fn is_empty(&self) -> bool {
        self.entities.is_empty() && self.groups.is_empty() && self.enforcements.is_empty()
    }

    /// The entities and groups whose tokens may have other rights than in `earlier`. A group that
    /// only gains or loses members counts as those members.
    pub(super) fn changed_ids(&self, earlier: &Self) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        for entity in self.entities.changes(&earlier.entities).flatten().flatten() {
            ids.extend(entity.merged_entity_ids.iter().chain([&entity.id]));
        }
        for versions in self.groups.changes(&earlier.groups) {
            let [old, new] = versions.map(|group| {
                let members = group.iter().flat_map(|it| &it.member_entity_ids);
                let rights = group.map(|it| (&it.name, &it.policies, &it.metadata));
                let parents = group.map(|it| &it.parent_group_ids);
                (BTreeSet::from_iter(members), (rights, parents))
            });
            ids.extend(old.0.symmetric_difference(&new.0));
            if old.1 != new.1 {
                ids.extend(versions.iter().flatten().map(|it| &it.id));
            }
        }
        ids.into_iter().cloned().collect()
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
    pub(super) fn of_entity(&self, id: &str) -> Result<Identity> {
        let deleted = VaultError::Forbidden("permission denied: the token's entity does not exist");
        self.with_groups(Subject::Entity(self.entity(id).ok_or(deleted)?))
    }

    /// The entity with this id, or the one that it was merged into.
    fn entity(&self, id: &str) -> Option<Arc<Entity>> {
        self.entities
            .get(id)
            .cloned()
            .or_else(|| self.entities.find(Index::Merged, id).pop())
    }

    /// The identity of `name`, which has presented only its first factor to `mount`.
    ///
    /// # Errors
    /// `Forbidden` if its entity is disabled or a login MFA enforcement covers it.
    pub(super) fn of_login(&self, mount: &MountEntry, name: &str) -> Result<Identity> {
        let identity = self.of_alias(mount.accessor(), name)?;
        let covers = |rule: &MfaEnforcement| {
            rule.mount_accessors
                .iter()
                .any(|accessor| accessor == mount.accessor())
                || rule.mount_types.iter().any(|kind| kind == mount.kind())
                || rule.entity_ids.iter().any(|id| id == identity.entity_id())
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

    fn of_alias(&self, accessor: &str, name: &str) -> Result<Identity> {
        let unsaved = || {
            let alias = Alias {
                mount_accessor: accessor.to_owned(),
                name: folded(name),
                ..Alias::default()
            };
            Arc::new(Entity {
                aliases: vec![alias],
                ..Entity::default()
            })
        };
        let found = self.entities.alias_named(accessor, name);
        self.with_groups(Subject::Entity(
            found.map_or_else(unsaved, |(entity, _)| entity),
        ))
    }

    /// The identity of a login at an unknown mount, perhaps under an unknown name.
    pub(super) fn of_lost_login(&self, name: Option<&str>) -> Result<Identity> {
        let name = name.map(folded);
        let candidates = name
            .iter()
            .flat_map(|name| self.entities.find(Index::AliasName, name))
            .collect();
        self.with_groups(Subject::Lost { name, candidates })
    }

    fn with_groups(&self, subject: Subject) -> Result<Identity> {
        let mut identity = Identity {
            subject,
            groups: Vec::new(),
        };
        let entities = identity.candidates();
        if entities.iter().any(|entity| entity.disabled) {
            return Err(VaultError::Forbidden(
                "permission denied: the entity is disabled",
            ));
        }
        let direct = entities
            .iter()
            .flat_map(|entity| self.groups.find(Index::Member, &entity.id));
        identity.groups = self.with_ancestors(direct.collect());
        Ok(identity)
    }

    /// `groups`, followed by all groups that contain them.
    fn with_ancestors(&self, mut groups: Vec<Arc<Group>>) -> Vec<Arc<Group>> {
        let mut seen: BTreeSet<String> = groups.iter().map(|group| group.id.clone()).collect();
        let mut next = 0;
        while let Some(group) = groups.get(next).cloned() {
            let parents = group
                .parent_group_ids
                .iter()
                .filter(|id| seen.insert((*id).clone()));
            groups.extend(parents.filter_map(|id| self.groups.get(id).cloned()));
            next += 1;
        }
        groups
    }
}

impl Identity {
    pub(super) fn entity_id(&self) -> &str {
        match &self.subject {
            Subject::Entity(entity) => &entity.id,
            Subject::Lost { .. } => "",
        }
    }

    /// The ids of its groups, inherited ones too.
    pub(super) fn group_ids(&self) -> impl Iterator<Item = &str> {
        self.groups.iter().map(|group| group.id.as_str())
    }

    /// Whether its policies may only deny.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self.subject, Subject::Lost { .. })
    }

    fn candidates(&self) -> &[Arc<Entity>] {
        match &self.subject {
            Subject::Entity(entity) => std::slice::from_ref(entity),
            Subject::Lost { candidates, .. } => candidates,
        }
    }

    /// The policies of the entity and its groups. An identity never confers `root`.
    pub(super) fn policies(&self) -> BTreeSet<String> {
        let own = self.candidates().iter().flat_map(|entity| &entity.policies);
        own.chain(self.groups.iter().flat_map(|group| &group.policies))
            .map(|name| name.trim().to_lowercase())
            .filter(|name| name != "root")
            .collect()
    }

    /// The kind, id and name of each entity and group that has `policy`.
    pub(super) fn sources_of(&self, policy: &str) -> Vec<[&str; 3]> {
        let entities = (self.candidates().iter())
            .map(|it| (["entity", it.id.as_str(), it.name.as_str()], &it.policies));
        let groups = (self.groups.iter())
            .map(|it| (["group", it.id.as_str(), it.name.as_str()], &it.policies));
        let has = |names: &[String]| names.iter().any(|it| it.trim().to_lowercase() == policy);
        let sources = entities.chain(groups).filter(|(_, names)| has(names));
        sources.map(|(source, _)| source).collect()
    }

    /// Distinguishes this identity from others, but not from its earlier states.
    pub(super) fn cache_key(&self) -> String {
        match &self.subject {
            Subject::Lost { name, .. } => format!("/{name:?}"),
            Subject::Entity(entity) => match entity.aliases.first() {
                Some(alias) if entity.id.is_empty() => {
                    format!("{}/{}", alias.mount_accessor, alias.name)
                }
                _ => entity.id.clone(),
            },
        }
    }
}
