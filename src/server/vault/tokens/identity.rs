//! The identity that a token acts as.
//!
//! Logins at version 0.1.0 and in a mixed cluster have no entity id. Such a token is traced
//! to its login on every request, so that an entity that is created later applies to it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::roles::Role;
use super::{Call, GENERATIONS_MAX, TokenEntry, Tokens, Zeroized, find, lease, matches_glob};
use crate::logical::{Fields, Handler, Reply, bad};
use crate::vault::identity::{Edit, Identity, IdentityStore};
use crate::vault::mounts::MountTable;
use crate::vault::storage::{Batch, Session};
use crate::vault::{Response, Result, VaultError};

/// The key in `internal_meta` that keeps the origin of an orphaned token.
const ORIGIN: &str = "holdfast_origin";

/// What a token descends from.
#[derive(Serialize, Deserialize)]
enum Origin {
    NoLogin,
    Entity(String),
    Login {
        accessor: String,
        name: String,
    },
    /// Perhaps a login, of which at most the name is known.
    Lost(Option<String>),
}

impl TokenEntry {
    pub(crate) fn has_entity(&self) -> bool {
        !self.entity_id.is_empty()
    }

    /// The token's entity, or else the alias of the login that it descends from.
    pub(crate) async fn identity(&self, session: &Session) -> Result<Option<Identity>> {
        let store = IdentityStore::read(session).await?;
        Ok(Some(match self.origin(session).await? {
            Origin::NoLogin => return Ok(None),
            Origin::Entity(id) => store.of_entity(&id)?,
            Origin::Lost(name) => store.of_lost_login(name.as_deref())?,
            Origin::Login { accessor, name } => {
                let table = MountTable::read(session).await?;
                let mount = table
                    .with_accessor(&accessor)
                    .filter(|mount| mount.entry.table.is_auth());
                match mount
                    .map(|mount| store.of_login(&mount.entry, &name))
                    .transpose()?
                {
                    // A batch login outlives its mount, and another may have taken the path.
                    Some(identity) if !(self.is_batch() && self.parent.as_str().is_empty()) => {
                        identity
                    }
                    _ => store.of_lost_login(Some(&name))?,
                }
            }
        }))
    }

    /// This token without its parent, but with the same identity.
    pub(super) async fn orphaned(&self, session: &Session) -> Result<Self> {
        let mut entry = Self {
            parent: Zeroized::default(),
            ..self.clone()
        };
        if !self.has_entity() {
            let origin = json!(self.origin(session).await?).to_string();
            entry
                .internal_meta
                .get_or_insert_default()
                .insert(ORIGIN.to_owned(), origin);
        }
        Ok(entry)
    }

    async fn origin(&self, session: &Session) -> Result<Origin> {
        let mut ancestor = None;
        for _ in 0..=GENERATIONS_MAX + 1 {
            let token = ancestor.as_deref().unwrap_or(self);
            if token.has_entity() {
                return Ok(Origin::Entity(token.entity_id.clone()));
            }
            if token.is_root() {
                return Ok(Origin::NoLogin);
            }
            if token.parent.as_str().is_empty() {
                return token.origin_of_orphan(session).await;
            }
            let Some(parent) = find(session, token.parent.as_str()).await? else {
                break;
            };
            ancestor = Some(parent.entry);
        }
        Ok(Origin::Lost(None))
    }

    async fn origin_of_orphan(&self, session: &Session) -> Result<Origin> {
        if let Some(json) = self
            .internal_meta
            .as_ref()
            .and_then(|meta| meta.get(ORIGIN))
        {
            return Ok(serde_json::from_str(json).unwrap_or(Origin::Lost(None)));
        }
        // A token's creator chooses its metadata, so only a login's name counts.
        if self.path.starts_with("auth/token/") {
            return Ok(match self.had_parent(session).await? {
                true => Origin::Lost(None),
                false => Origin::NoLogin,
            });
        }
        let Some(name) = self
            .meta
            .as_ref()
            .and_then(|meta| meta.get("username"))
            .cloned()
        else {
            return Ok(Origin::NoLogin);
        };
        Ok(match MountTable::read(session).await?.route(&self.path) {
            Some((mount, _)) if mount.entry.is_auth_method_of_0_1() => Origin::Login {
                accessor: mount.entry.accessor().to_owned(),
                name,
            },
            _ => Origin::Lost(Some(name)),
        })
    }

    /// The lease still says whether the token was created as an orphan.
    async fn had_parent(&self, session: &Session) -> Result<bool> {
        if self.is_batch() || self.path == "auth/token/create-orphan" {
            return Ok(false);
        }
        let Some(token) = find(session, self.id.as_str()).await? else {
            return Ok(true);
        };
        let lease = lease::read(session, &token).await?;
        Ok(lease
            .and_then(|(lease, _)| lease.auth)
            .is_none_or(|terms| !terms.orphan))
    }
}

impl Tokens {
    /// Gives `entry` the entity of the request's `entity_alias`, if it has one. The returned
    /// batch creates that entity where necessary.
    pub(super) async fn assign_entity_alias<'s>(
        &self,
        session: &'s Session,
        fields: Fields<'_>,
        role: Option<&Role>,
        entry: &mut TokenEntry,
    ) -> Result<Batch<'s>> {
        let (name, mut batch) = (fields.text("entity_alias")?, session.batch());
        if name.is_empty() {
            return Ok(batch);
        }
        let Some(role) = role else {
            return bad("'entity_alias' is only allowed in combination with token role");
        };
        let lowercase = name.to_lowercase();
        if !role
            .allowed_entity_aliases
            .iter()
            .flatten()
            .any(|glob| matches_glob(glob, &lowercase))
        {
            return bad("invalid 'entity_alias' value");
        }
        self.storage.require_upgraded_cluster("entity_alias")?;
        let table = MountTable::read(session).await?;
        let mount = table.at("auth/token/").ok_or(VaultError::UnsupportedPath)?;
        let mut edit = Edit::begin(session).await?;
        edit.token_alias(&mount.entry, &name)?
            .entity_id()
            .clone_into(&mut entry.entity_id);
        edit.write(&mut batch)?;
        Ok(batch)
    }
}

/// Updates the external groups of a token that is renewed. Returns its resulting identity.
pub(super) async fn renew_groups(
    session: &Session,
    token: &TokenEntry,
    terms: &mut lease::Terms,
    batch: &mut Batch<'_>,
) -> Result<Option<Identity>> {
    if !token.has_entity() {
        return Ok(None);
    }
    let mut edit = Edit::begin(session).await?;
    if let Some(accessor) = terms.alias["mount_accessor"].as_str() {
        let aliases = terms.group_aliases.as_array().into_iter().flatten();
        let mut names = aliases
            .filter_map(|alias| alias["name"].as_str().map(str::to_owned))
            .collect();
        edit.renew_groups(&token.entity_id, accessor, &mut names);
        if let Value::Array(aliases) = &mut terms.group_aliases {
            aliases.retain(|alias| names.iter().any(|name| alias["name"] == *name));
        }
    }
    let identity = edit.identity(&token.entity_id);
    edit.write(batch)?;
    Ok(identity)
}

/// Adds the identity's policies to every response of `auth/token/` that describes a token.
pub(super) async fn showing_policies(call: Call, handler: Handler<Call>) -> Result<Reply> {
    // A renewal can change the groups, so it adds the policies itself.
    if call.request.path.starts_with("auth/token/renew") {
        return handler(call).await;
    }
    // Read first, so that nothing fails after the handler has committed.
    let store = IdentityStore::read(&call.session).await;
    let response = match handler(call).await? {
        Reply::Response(response) => response,
        other => return Ok(other),
    };
    let fields = response
        .auth
        .as_ref()
        .and_then(Value::as_object)
        .or(response.data.as_ref());
    let identity = fields.and_then(|fields| {
        store
            .ok()?
            .of_entity(fields.get("entity_id")?.as_str()?)
            .ok()
    });
    Ok(Reply::Response(match identity {
        Some(identity) => with_policies(response, &identity),
        None => response,
    }))
}

pub(super) fn with_policies(mut response: Response, identity: &Identity) -> Response {
    let policies = identity.policies();
    if policies.is_empty() {
        return response;
    }
    if let Some(auth) = &mut response.auth {
        let own: BTreeSet<String> =
            serde_json::from_value(auth["token_policies"].clone()).unwrap_or_default();
        auth["policies"] = json!(&own | &policies);
        auth["identity_policies"] = json!(policies);
    } else if let Some(data) = &mut response.data {
        data.insert("identity_policies".to_owned(), json!(policies));
        data.insert("external_namespace_policies".to_owned(), json!({}));
    }
    response
}
