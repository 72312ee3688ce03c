//! Two entities, three groups and an alias are linearizable together, and so is the access
//! that they give to a token of each entity.

use std::collections::{BTreeMap, BTreeSet};

use jepsen::store::{Finding, Op, Recording};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::model::{self, Model};
use super::{Checker, REFUSED, each_key};

pub const ENTITIES: usize = 2;
pub const GROUPS: usize = 3;
/// Policy N opens secret N. So does the value N of an entity's `team`, through a template.
pub const POLICIES: usize = 4;
/// Stands for any entity that a login creates after the alias was deleted.
pub const NEW_ENTITY: usize = ENTITIES;

/// Entities, groups or policies, by number.
pub type Set = BTreeSet<usize>;

pub struct Identity;

impl Checker for Identity {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let is_selected = |op: &Op| op.workload == "identity";
        each_key(recording, is_selected, model::check::<Team>)
    }
}

/// A request about one team. Token N was issued to entity N.
#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
pub enum Call {
    SetPolicies {
        entity: usize,
        policies: Set,
    },
    SetDisabled {
        entity: usize,
        disabled: bool,
    },
    SetTeam {
        entity: usize,
        team: usize,
    },
    DeleteEntity {
        entity: usize,
    },
    /// Merges the other entity into this one.
    Merge {
        entity: usize,
    },
    SetGroupPolicies {
        group: usize,
        policies: Set,
    },
    SetMembers {
        group: usize,
        entities: Set,
    },
    SetSubgroups {
        group: usize,
        groups: Set,
    },
    DeleteGroup {
        group: usize,
    },
    /// Creates the alias again if it was deleted.
    MoveAlias {
        entity: usize,
    },
    /// Deletes the first alias, by its id.
    DeleteAlias,
    Login,
    GetEntity {
        entity: usize,
    },
    GetGroup {
        group: usize,
    },
    LookUp {
        token: usize,
    },
    Capabilities {
        token: usize,
    },
    GetSecret {
        token: usize,
        secret: usize,
    },
    PutSecret {
        token: usize,
        secret: usize,
    },
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Team {
    entities: BTreeMap<usize, Entity>,
    groups: BTreeMap<usize, Group>,
    /// The alias's entity, and whether the alias still has its first id.
    alias: Option<(usize, bool)>,
    is_merged: bool,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Entity {
    policies: Set,
    disabled: bool,
    team: Option<usize>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Group {
    policies: Set,
    entities: Set,
    groups: Set,
}

/// Group N has policy N. Entity 0 is in group 0, and each group is in the next.
impl Default for Team {
    fn default() -> Self {
        let group = |number: usize| Group {
            policies: [number].into(),
            entities: Set::from_iter((number == 0).then_some(0)),
            groups: Set::from_iter(number.checked_sub(1)),
        };
        Self {
            entities: (0..ENTITIES).map(|it| (it, Entity::default())).collect(),
            groups: (0..GROUPS).map(|it| (it, group(it))).collect(),
            alias: Some((1, true)),
            is_merged: false,
        }
    }
}

impl Model for Team {
    type Call = Call;

    fn is_read(call: &Call) -> bool {
        use Call::*;
        matches!(call, GetEntity { .. } | GetGroup { .. } | LookUp { .. })
            || matches!(
                call,
                Capabilities { .. } | GetSecret { .. } | PutSecret { .. }
            )
    }

    fn apply(&mut self, call: &Call) -> Value {
        let result = match *call {
            Call::Login => self.log_in().map(Value::from),
            Call::GetEntity { entity } => self.shown(entity),
            Call::GetGroup { group } => self.groups.get(&group).map(|it| json!(it)),
            Call::LookUp { token } => self.holder(token).map(|it| json!(self.policies(it))),
            Call::Capabilities { token } => self.secrets(token).map(|it| json!(it)),
            Call::GetSecret { token, secret } | Call::PutSecret { token, secret } => {
                let secrets = self.secrets(token).unwrap_or_default();
                secrets.contains(&secret).then_some(Value::Null)
            }
            _ => self.change(call.clone()).map(|()| Value::Null),
        };
        result.unwrap_or(json!(REFUSED))
    }
}

impl Team {
    /// `None` if the server must refuse the change.
    fn change(&mut self, call: Call) -> Option<()> {
        let (all_entities, all_groups) = (&mut self.entities, &mut self.groups);
        match call {
            Call::SetPolicies { entity, policies } => {
                all_entities.get_mut(&entity)?.policies = policies;
            }
            Call::SetDisabled { entity, disabled } => {
                all_entities.get_mut(&entity)?.disabled = disabled;
            }
            Call::SetTeam { entity, team } => all_entities.get_mut(&entity)?.team = Some(team),
            Call::DeleteEntity { entity } => self.remove(entity, None),
            Call::Merge { entity } => {
                (all_entities.len() == ENTITIES).then_some(())?;
                self.remove(1 - entity, Some(entity));
                self.is_merged = true;
            }
            Call::SetGroupPolicies { group, policies } => {
                all_groups.get_mut(&group)?.policies = policies;
            }
            Call::SetMembers { group, entities } => {
                let exist = entities.iter().all(|it| all_entities.contains_key(it));
                all_groups.get_mut(&group).filter(|_| exist)?.entities = entities;
            }
            Call::SetSubgroups { group, groups } => {
                let is_valid = groups.iter().all(|it| all_groups.contains_key(it))
                    && self.with_ancestors([group].into()).is_disjoint(&groups);
                self.groups.get_mut(&group).filter(|_| is_valid)?.groups = groups;
            }
            Call::DeleteGroup { group } => {
                all_groups.remove(&group);
                for parent in all_groups.values_mut() {
                    parent.groups.remove(&group);
                }
            }
            Call::MoveAlias { entity } => {
                all_entities.get(&entity)?;
                self.alias = Some((entity, self.alias.is_some_and(|it| it.1)));
            }
            Call::DeleteAlias => _ = self.alias.take_if(|it| it.1),
            _ => unreachable!("`apply` handles the other calls"),
        }
        Some(())
    }

    /// `heir` takes over the entity's groups and alias.
    fn remove(&mut self, entity: usize, heir: Option<usize>) {
        self.entities.remove(&entity);
        for group in self.groups.values_mut() {
            if group.entities.remove(&entity) {
                group.entities.extend(heir);
            }
        }
        if let Some((_, is_first)) = self.alias.filter(|it| it.0 == entity) {
            self.alias = heir.map(|heir| (heir, is_first));
        }
    }

    fn log_in(&mut self) -> Option<usize> {
        let (entity, _) = *self.alias.get_or_insert((NEW_ENTITY, false));
        let is_disabled = self.entities.get(&entity).is_some_and(|it| it.disabled);
        (!is_disabled).then_some(entity)
    }

    /// The entity that a token acts as, if it may act.
    fn holder(&self, token: usize) -> Option<usize> {
        let entity = match self.is_merged {
            true => *self.entities.keys().next()?,
            false => token,
        };
        (!self.entities.get(&entity)?.disabled).then_some(entity)
    }

    fn with_ancestors(&self, mut groups: Set) -> Set {
        for _ in 0..GROUPS {
            for (number, group) in &self.groups {
                if !group.groups.is_disjoint(&groups) {
                    groups.insert(*number);
                }
            }
        }
        groups
    }

    fn groups_of(&self, entity: usize) -> Set {
        let direct = self
            .groups
            .iter()
            .filter(|it| it.1.entities.contains(&entity));
        self.with_ancestors(direct.map(|it| *it.0).collect())
    }

    fn policies(&self, entity: usize) -> Set {
        let groups = self.groups_of(entity);
        let inherited = groups.iter().flat_map(|it| &self.groups[it].policies);
        inherited
            .chain(&self.entities[&entity].policies)
            .copied()
            .collect()
    }

    fn secrets(&self, token: usize) -> Option<Set> {
        let entity = self.holder(token)?;
        let mut secrets = self.policies(entity);
        secrets.extend(self.entities[&entity].team);
        Some(secrets)
    }

    fn shown(&self, number: usize) -> Option<Value> {
        let entity = self.entities.get(&number)?;
        Some(json!({
            "policies": entity.policies,
            "disabled": entity.disabled,
            "team": entity.team,
            "groups": self.groups_of(number),
            "aliases": usize::from(self.alias.is_some_and(|it| it.0 == number)),
        }))
    }
}
