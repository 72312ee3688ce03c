//! Races changes to entities, their alias and nested groups, and watches through each node
//! what the entities' tokens may do.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use anyhow::Context;
use async_trait::async_trait;
use fastrand::Rng;
use futures_util::future::join_all;
use jepsen::store::Outcome;
use serde_json::{Value, json};

use super::Client;
use super::episodes::{Episode, Progress};
use crate::client::Reply;
use crate::run::checker::REFUSED;
use crate::run::checker::identity::{Call, ENTITIES, GROUPS, NEW_ENTITY, POLICIES, Set};
use crate::run::request::Request;
use crate::run::testbed::{Testbed, eventually};

const STEPS: usize = 24;
/// Each indeterminate change multiplies the states that the checker must follow.
const DOUBTS_MAX: usize = 3;
/// The errors of changes that name a deleted object or would close a cycle.
const REFUSALS: [&str; 7] = [
    "entity not found",
    "invalid entity ID",
    "entity id to merge",
    "invalid canonical ID",
    "invalid group ID",
    "invalid member group ID",
    "cyclic relationship",
];

/// The ids of the model's objects. The key is also the alias's name.
pub struct Team {
    key: String,
    accessor: String,
    alias: String,
    entities: Vec<String>,
    groups: Vec<String>,
    tokens: Vec<String>,
    doubts: AtomicUsize,
}

#[async_trait]
impl Episode for Team {
    /// The accessor of the token store, whose roles log in without a password hash.
    type Setting = String;

    /// All identity writes conflict, so more clients would only wait for each other.
    const WRITERS_MAX: usize = 4;
    const SOLO_STEPS: usize = 25;

    async fn set_up(bed: &Testbed) -> anyhow::Result<String> {
        let template = (
            "team".to_owned(),
            secret("{{identity.entity.metadata.team}}"),
        );
        let numbered = (0..POLICIES).map(|number| (policy(&number), secret(number)));
        for (name, path) in numbered.chain([template]) {
            let text =
                format!(r#"path "{path}" {{ capabilities = ["read", "create", "update"] }}"#);
            let path = format!("sys/policies/acl/{name}");
            bed.provision(Request::put(path, json!({"policy": text})))
                .await?;
        }
        let role = json!({"allowed_entity_aliases": ["*"], "orphan": true});
        bed.provision(Request::put("auth/token/roles/team", role))
            .await?;
        let mounts = eventually("sys/auth", || bed.call(0, Request::get("sys/auth"))).await?;
        text(&mounts["data"]["token/"]["accessor"]).context("the token store has no accessor")
    }

    async fn begin(accessor: &String, client: &mut Client, key: String) -> Option<Self> {
        let mut team = Self {
            key,
            accessor: accessor.clone(),
            alias: String::new(),
            entities: Vec::new(),
            groups: Vec::new(),
            tokens: Vec::new(),
            doubts: AtomicUsize::new(0),
        };
        let (client, key) = (&*client, &team.key.clone());
        let create = async |request| text(&client.prepare(key, request).await?["data"]["id"]);
        // The first login creates entity 0 and the alias.
        let first = client.prepare(key, team.login("768h")).await?;
        team.entities.push(text(&first["auth"]["entity_id"])?);
        team.entities
            .push(create(Request::put("identity/entity", json!({}))).await?);
        team.alias = create(team.request(&Call::MoveAlias { entity: 1 })).await?;
        for login in [first, client.prepare(key, team.login("768h")).await?] {
            team.tokens.push(text(&login["auth"]["client_token"])?);
        }
        for group in 0..GROUPS {
            let mut body = json!({"name": format!("{key}-{group}"), "policies": [policy(&group)]});
            match team.groups.last() {
                None => body["member_entity_ids"] = json!([team.entities[0]]),
                Some(child) => body["member_group_ids"] = json!([child]),
            }
            team.groups
                .push(create(Request::put("identity/group", body)).await?);
        }
        Some(team)
    }

    async fn advance(&self, client: &mut Client, step: usize) -> Progress {
        // Changes to the same record can overwrite each other.
        let (entity, mut group) = (client.rng.usize(..ENTITIES), client.rng.usize(..GROUPS));
        let mut calls = Vec::new();
        for _ in 0..client.rng.usize(1..=3) {
            let call = draw_change(&mut client.rng, entity, group, STEPS / 2 <= step);
            // Changes to different groups can close a cycle together.
            if matches!(call, Call::SetSubgroups { .. }) {
                group = (group + 1) % GROUPS;
            }
            calls.push((client.target(), call));
        }
        let calls = calls
            .into_iter()
            .map(|(node, call)| self.call(client, node, call));
        let outcomes = join_all(calls).await;
        let doubts = outcomes.iter().filter(|it| **it == Outcome::Info).count();
        match self.doubts.fetch_add(doubts, SeqCst) + doubts {
            DOUBTS_MAX.. => Progress::InDoubt,
            _ => Progress::after(&[], step + 1 == STEPS),
        }
    }

    async fn probe(&self, client: &Client, node: usize, mut rng: Rng) {
        let (token, secret) = (rng.usize(..ENTITIES), rng.usize(..POLICIES));
        let call = match rng.u8(..10) {
            0 => Call::GetEntity { entity: token },
            1 => Call::GetGroup {
                group: rng.usize(..GROUPS),
            },
            2 | 3 => Call::LookUp { token },
            // A standby forwards these, and a reader must not wait for the leader.
            4 if !client.is_reader() => Call::Capabilities { token },
            5 if !client.is_reader() => Call::PutSecret { token, secret },
            _ => Call::GetSecret { token, secret },
        };
        self.call(client, node, call).await;
    }

    async fn audit(&self, client: &Client) -> Option<()> {
        let of_entity = |entity| [Call::GetEntity { entity }, Call::LookUp { token: entity }];
        let groups = (0..GROUPS).map(|group| Call::GetGroup { group });
        for call in Vec::from_iter((0..ENTITIES).flat_map(of_entity).chain(groups)) {
            (self.call(client, client.home, call).await == Outcome::Ok).then_some(())?;
        }
        Some(())
    }
}

/// Deletions come late, because they leave little to observe.
fn draw_change(rng: &mut Rng, entity: usize, group: usize, may_delete: bool) -> Call {
    let mut some = |count| Set::from_iter((0..count).filter(|_| rng.u8(..5) < 2));
    let (policies, entities, mut groups) = (some(POLICIES), some(ENTITIES), some(GROUPS));
    groups.remove(&group);
    match rng.u8(..if may_delete { 20 } else { 16 }) {
        0 | 1 => Call::SetPolicies { entity, policies },
        2 | 3 => Call::SetDisabled {
            entity,
            disabled: rng.u8(..3) == 0,
        },
        4 | 15 => Call::SetTeam {
            entity,
            team: rng.usize(..POLICIES),
        },
        5 | 6 => Call::SetGroupPolicies { group, policies },
        7..10 => Call::SetMembers { group, entities },
        10..13 => Call::SetSubgroups { group, groups },
        13 => Call::MoveAlias { entity },
        14 => Call::Login,
        18 => Call::DeleteAlias,
        16 => Call::DeleteGroup { group },
        17 => Call::DeleteEntity { entity },
        _ => Call::Merge { entity },
    }
}

impl Team {
    async fn call(&self, client: &Client, node: usize, call: Call) -> Outcome {
        let interpret = |reply: &Reply| self.result(&call, reply);
        client
            .perform(node, &self.key, &call, self.request(&call), interpret)
            .await
    }

    fn login(&self, ttl: &str) -> Request {
        let body = json!({"entity_alias": self.key, "policies": ["team"], "ttl": ttl});
        Request::put("auth/token/create/team", body)
    }

    fn request(&self, call: &Call) -> Request {
        let of_entity = |number: &usize| format!("identity/entity/id/{}", self.entities[*number]);
        let of_group = |number: &usize| format!("identity/group/id/{}", self.groups[*number]);
        let ids = |all: &[String], set: &Set| json!(Vec::from_iter(set.iter().map(|it| &all[*it])));
        let named = |set: &Set| json!({"policies": Vec::from_iter(set.iter().map(policy))});
        let by = |token: &usize, request: Request| request.with_token(&self.tokens[*token]);
        match call {
            Call::SetPolicies { entity, policies } => {
                Request::put(of_entity(entity), named(policies))
            }
            Call::SetDisabled { entity, disabled } => {
                Request::put(of_entity(entity), json!({"disabled": disabled}))
            }
            Call::SetTeam { entity, team } => {
                let body = json!({"metadata": {"team": team.to_string()}});
                Request::put(of_entity(entity), body)
            }
            Call::DeleteEntity { entity } => Request::delete(of_entity(entity)),
            Call::Merge { entity } => {
                let (to, from) = (&self.entities[*entity], &self.entities[1 - entity]);
                let body = json!({"to_entity_id": to, "from_entity_ids": [from]});
                Request::put("identity/entity/merge", body)
            }
            Call::SetGroupPolicies { group, policies } => {
                Request::put(of_group(group), named(policies))
            }
            Call::SetMembers { group, entities } => {
                let body = json!({"member_entity_ids": ids(&self.entities, entities)});
                Request::put(of_group(group), body)
            }
            Call::SetSubgroups { group, groups } => {
                let body = json!({"member_group_ids": ids(&self.groups, groups)});
                Request::put(of_group(group), body)
            }
            Call::DeleteGroup { group } => Request::delete(of_group(group)),
            Call::MoveAlias { entity } => {
                let (name, mount, id) = (&self.key, &self.accessor, &self.entities[*entity]);
                let body = json!({"name": name, "mount_accessor": mount, "canonical_id": id});
                Request::put("identity/entity-alias", body)
            }
            Call::DeleteAlias => {
                Request::delete(format!("identity/entity-alias/id/{}", self.alias))
            }
            Call::Login => self.login("10s"),
            Call::GetEntity { entity } => Request::get(of_entity(entity)),
            Call::GetGroup { group } => {
                Request::get(format!("identity/group/name/{}-{group}", self.key))
            }
            Call::LookUp { token } => by(token, Request::get("auth/token/lookup-self")),
            Call::Capabilities { token } => {
                let body = json!({"paths": Vec::from_iter((0..POLICIES).map(secret))});
                by(token, Request::put("sys/capabilities-self", body))
            }
            Call::GetSecret {
                token,
                secret: number,
            } => by(token, Request::get(secret(number))),
            Call::PutSecret {
                token,
                secret: number,
            } => by(token, Request::put(secret(number), json!({"value": 1}))),
        }
    }

    /// The response in the model's terms; `None` if it says nothing about the team.
    fn result(&self, call: &Call, reply: &Reply) -> Option<Value> {
        let is_absent = reply.is_absent();
        if is_absent && matches!(call, Call::GetSecret { .. }) {
            return Some(Value::Null);
        } else if !reply.is_success() {
            let is_refused = reply.status == 403 || REFUSALS.iter().any(|it| reply.says(it));
            return (is_absent || is_refused).then(|| json!(REFUSED));
        }
        let body = reply.json();
        let data = &body["data"];
        let policies = |names| numbers(&Vec::from_iter((0..POLICIES).map(|it| policy(&it))), names);
        Some(match call {
            Call::Login => {
                let known = self
                    .entities
                    .iter()
                    .position(|id| body["auth"]["entity_id"] == **id);
                json!(known.unwrap_or(NEW_ENTITY))
            }
            Call::GetEntity { .. } => json!({
                "policies": policies(&data["policies"]),
                "disabled": data["disabled"],
                "team": data["metadata"]["team"].as_str().and_then(|it| it.parse::<u64>().ok()),
                "groups": numbers(&self.groups, &data["group_ids"]),
                "aliases": data["aliases"].as_array().map_or(0, Vec::len),
            }),
            Call::GetGroup { .. } => json!({
                "policies": policies(&data["policies"]),
                "entities": numbers(&self.entities, &data["member_entity_ids"]),
                "groups": numbers(&self.groups, &data["member_group_ids"]),
            }),
            Call::LookUp { .. } => policies(&data["identity_policies"]),
            Call::Capabilities { .. } => (0..POLICIES)
                .filter(|it| data[secret(it)][0] != "deny")
                .collect(),
            _ => Value::Null,
        })
    }
}

fn policy(number: &usize) -> String {
    format!("identity-{number}")
}

fn secret(name: impl std::fmt::Display) -> String {
    format!("kv/identity/{name}")
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// The positions of `names` in `known`, sorted. An unknown name is null.
fn numbers(known: &[String], names: &Value) -> Value {
    let names = names.as_array().into_iter().flatten();
    let mut numbers = Vec::from_iter(names.map(|name| known.iter().position(|it| name == it)));
    numbers.sort_unstable();
    json!(numbers)
}
