//! Logins and renewals.

use std::sync::Arc;

use serde_json::json;
use zeroize::Zeroizing;

use super::networks;
use super::role::{Role, name_of};
use super::secret_id::SecretId;
use crate::auth::roles::{self, required};
use crate::logical::{
    Access, Context, Credential, Fields, Grant, Issued, Reply, Route, Schema, Storage, VaultError,
    bad,
};
use crate::stored::{Stored, refuse_unknown_restrictions};

const INVALID: &str = "invalid role or secret ID";

pub(super) fn route() -> Route<Context> {
    Route::new("login")
        .access(Access::Login(Credential::Secret("role_id")))
        .write("app-role-login", "Log in with a role ID and a secret ID.")
        .takes(LOGIN_REQUEST)
        .returns(Schema::NO_DATA)
        .run(login)
}

async fn login(cx: Context) -> Result<Reply, VaultError> {
    let role_id = required(cx.fields(), "role_id")?;
    let Some(role) = Role::find_by_id(cx.storage(), role_id.trim()).await? else {
        return bad(INVALID);
    };
    let mut grant = role.token.grant()?;
    if role.bind_secret_id {
        let Some(entry) = spend(&cx, &role).await? else {
            return Ok(Reply::InvalidCredentials {
                is_known: true,
                message: INVALID,
            });
        };
        refuse_unknown_restrictions(&entry.other)?;
        networks::check_subset(&entry.cidr_list, role.login_cidrs())?;
        networks::check_client(&cx, &entry.cidr_list, "secret ID")?;
        grant.metadata = entry.metadata;
        if !entry.token_cidr_list.is_empty() {
            grant.bound_cidrs = entry.token_cidr_list;
        }
    }
    networks::check_client(&cx, role.login_cidrs(), "role")?;
    grant.allows_any_login_address = true;
    grant.internal_data = json!({"role_name": role.name});
    grant.metadata.insert("role_name".to_owned(), role.name);
    grant.alias_metadata = grant.metadata.clone();
    grant.name = role.role_id;
    Ok(grant.into())
}

/// Counts one use of the presented secret ID. The count is committed together with the
/// token, so a refused login costs nothing and the last use yields exactly one token.
async fn spend(cx: &Context, role: &Role) -> Result<Option<SecretId>, VaultError> {
    let (storage, id) = (
        cx.storage(),
        Zeroizing::new(required(cx.fields(), "secret_id")?),
    );
    let key = role.folder() + &role.hmac(id.trim());
    let Some(mut entry) = SecretId::get_for_update(storage, &key).await? else {
        return Ok(None);
    };
    if !entry.is_live(storage, role.folders(), cx.now()).await? {
        return Ok(None);
    }
    match entry.uses_left() {
        None => {}
        Some(..=1) => entry.delete(storage, role.folders(), &key).await?,
        Some(uses) => {
            entry.set_uses_left(uses - 1, cx.now());
            entry.put(storage, &key);
        }
    }
    Ok(Some(entry))
}

pub(super) async fn role_name(
    storage: &dyn Storage,
    fields: Fields<'_>,
) -> Result<String, VaultError> {
    let role_id = fields.text("role_id").unwrap_or_default();
    Ok(name_of(storage, role_id.trim()).await?.unwrap_or_default())
}

pub(super) async fn renew(storage: Arc<dyn Storage>, token: Issued) -> Result<Grant, VaultError> {
    let role: Role = roles::for_renewal(&*storage, &token, "role_name").await?;
    role.token.grant()
}

const LOGIN_REQUEST: Schema = Schema::new(
    "AppRoleLoginRequest",
    "role_id    string!  The role's ID.
     secret_id  string   Required unless the role has bind_secret_id=false.",
);
