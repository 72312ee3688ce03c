//! `role/NAME`, and the paths below it that address one setting.

use serde_json::{Map, Value};

use super::role::Role;
use super::secret_id::Folders;
use crate::auth::roles;
use crate::auth::token_fields::{is_duration, schema};
use crate::logical::{Context, Response, Route, Schema, VaultError, bad, data};

/// The field of one setting, followed by its deprecated name.
type Setting = &'static [&'static str];

macro_rules! setting {
    (read $path:literal, $fields:expr) => {
        Route::new(concat!("role/{role_name}/", $path))
            .name(roles::LOWERCASE_NAME)
            .read(concat!("app-role-read-", $path), "Read this setting of a role.")
            .returns(Schema::OBJECT)
            .run(|cx| read_setting(cx, &$fields))
    };
    (write $path:literal, $fields:expr, $name:literal) => {
        setting!(read $path, $fields)
            .write(concat!("app-role-write-", $path), "Change this setting of a role.")
            .takes(ROLE_REQUEST.only($name, &$fields))
            .run(|cx| write_setting(cx, &$fields))
    };
    ($path:literal, $fields:expr, $name:literal) => {
        setting!(write $path, $fields, $name)
            .delete(concat!("app-role-delete-", $path), "Reset this setting of a role.")
            .run(|cx| reset_setting(cx, $fields[0]))
    };
}

pub(super) fn routes() -> Vec<Route<Context>> {
    vec![
        Route::new("role")
            .list("app-role-list-roles", "List the roles.")
            .run(roles::list),
        Route::new("role/{role_name}")
            .name(roles::LOWERCASE_NAME)
            .stored_at(|params| roles::key(params.get("role_name")))
            .read("app-role-read-role", "Read a role.")
            .returns(ROLE)
            .run(async |cx| Ok(data(named(&cx).await?.ok_or(VaultError::NotFound)?.shown())))
            .write(
                "app-role-write-role",
                "Create a role, or change the given fields.",
            )
            .takes(ROLE_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(write)
            .delete("app-role-delete-role", "Delete a role and its secret IDs.")
            .run(delete),
        setting!(read "local-secret-ids", ["local_secret_ids"]),
        setting!(write "role-id", ["role_id"], "AppRoleRoleId"),
        setting!(
            "policies",
            ["token_policies", "policies"],
            "AppRolePolicies"
        ),
        setting!("period", ["token_period", "period"], "AppRolePeriod"),
        setting!("bind-secret-id", ["bind_secret_id"], "AppRoleBindSecretId"),
        setting!(
            "bound-cidr-list",
            ["bound_cidr_list"],
            "AppRoleBoundCidrList"
        ),
        setting!(
            "secret-id-bound-cidrs",
            ["secret_id_bound_cidrs"],
            "AppRoleSecretIdBoundCidrs"
        ),
        setting!(
            "secret-id-num-uses",
            ["secret_id_num_uses"],
            "AppRoleSecretIdNumUses"
        ),
        setting!("secret-id-ttl", ["secret_id_ttl"], "AppRoleSecretIdTtl"),
        setting!(
            "token-bound-cidrs",
            ["token_bound_cidrs"],
            "AppRoleTokenBoundCidrs"
        ),
        setting!("token-num-uses", ["token_num_uses"], "AppRoleTokenNumUses"),
        setting!("token-ttl", ["token_ttl"], "AppRoleTokenTtl"),
        setting!("token-max-ttl", ["token_max_ttl"], "AppRoleTokenMaxTtl"),
    ]
}

/// The role in the request's path.
pub(super) async fn named(cx: &Context) -> Result<Option<Role>, VaultError> {
    Role::find(cx.storage(), cx.param("role_name")).await
}

async fn write(cx: Context) -> Result<Response, VaultError> {
    let role = match (named(&cx).await?, cx.fields().boolean("local_secret_ids")?) {
        (Some(_), Some(_)) => {
            return bad("local_secret_ids can only be modified during role creation");
        }
        (Some(role), None) => role,
        (None, is_local) => Role::new(cx.param("role_name"), Folders::of(is_local == Some(true))),
    };
    let (mut body, mut warning) = (roles::body(&cx), None);
    let token_type = cx.fields().text("token_type")?;
    if let Some(kind @ ("service" | "batch")) = token_type.strip_prefix("default-") {
        body.insert("token_type".to_owned(), kind.into());
        warning = Some(format!("token_type {token_type} is stored as {kind}"));
    }
    let role = change(&cx, role, &body, body.contains_key("period")).await?;
    let mut response = role.token.written(cx.leases());
    response.warnings.extend(warning);
    Ok(response)
}

async fn change(
    cx: &Context,
    mut role: Role,
    body: &Map<String, Value>,
    checks_period: bool,
) -> Result<Role, VaultError> {
    let previous_id = role.role_id.clone();
    role.update(body)?;
    if checks_period {
        role.token.check_period(cx.leases())?;
    }
    role.save(cx.storage(), &previous_id).await?;
    Ok(role)
}

async fn delete(cx: Context) -> Result<(), VaultError> {
    match named(&cx).await? {
        Some(role) => role.delete(cx.storage()).await,
        None => Ok(()),
    }
}

async fn read_setting(cx: Context, setting: Setting) -> Result<Response, VaultError> {
    let role = named(&cx).await?.ok_or(VaultError::NotFound)?;
    let mut shown = role.shown();
    shown.insert("role_id".to_owned(), role.role_id.into());
    shown.insert("bound_cidr_list".to_owned(), Value::Null);
    shown.retain(|name, _| setting.contains(&name.as_str()));
    Ok(data(shown))
}

async fn write_setting(cx: Context, setting: Setting) -> Result<(), VaultError> {
    let role = named(&cx).await?.ok_or(VaultError::UnsupportedPath)?;
    let (mut body, field) = (roles::body(&cx), setting[0]);
    body.retain(|name, _| setting.contains(&name.as_str()));
    let is_missing = match field {
        "token_bound_cidrs" => false,
        "secret_id_bound_cidrs" | "bound_cidr_list" => cx
            .fields()
            .comma_texts(field)?
            .is_some_and(|blocks| blocks.is_empty()),
        _ if is_duration(field) => body.values().all(Value::is_null),
        _ => body.is_empty(),
    };
    if is_missing {
        return bad(format!("missing {field}"));
    }
    change(&cx, role, &body, field == "token_period")
        .await
        .map(drop)
}

async fn reset_setting(cx: Context, field: &'static str) -> Result<(), VaultError> {
    let default = match field {
        // As in OpenBao, the deprecated path cannot lift `secret_id_bound_cidrs`.
        "bound_cidr_list" => return Ok(()),
        "bind_secret_id" => Value::Bool(true),
        _ if is_duration(field) => 0.into(),
        _ => Value::Null,
    };
    if let Some(role) = named(&cx).await? {
        change(
            &cx,
            role,
            &Map::from_iter([(field.to_owned(), default)]),
            false,
        )
        .await?;
    }
    Ok(())
}

const ROLE: Schema = schema!(
    response "AppRole",
    "bind_secret_id         boolean!
     local_secret_ids       boolean!
     secret_id_bound_cidrs  [string]?!
     secret_id_num_uses     integer!
     secret_id_ttl          integer!
     policies               [string]  Deprecated.
     period                 integer   Deprecated."
);
const ROLE_REQUEST: Schema = schema!(
    request "AppRoleRequest",
    "role_id                string        A random UUID by default.
     bind_secret_id         boolean=true  Require a secret ID.
     local_secret_ids       boolean       Accepted only at creation.
     secret_id_bound_cidrs  [string]      Client addresses that may log in.
     secret_id_num_uses     integer       Logins per secret ID; 0 is unlimited.
     secret_id_ttl          duration      Lifetime of a secret ID; 0 is unlimited.
     bound_cidr_list        [string]      The older name of secret_id_bound_cidrs.",
    OLDER_PERIOD
);
