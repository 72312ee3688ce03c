//! Creating, listing, looking up and destroying the secret IDs of a role.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;
use zeroize::Zeroizing;

use super::hashing::{ID_BYTES_MAX, uuid};
use super::networks;
use super::role::Role;
use super::role_routes::named;
use super::secret_id::{Accessor, SecretId};
use crate::auth::roles::{self, required};
use crate::auth::token_fields::{SECOND, nanoseconds};
use crate::logical::{
    Context, Response, Route, Schema, Shape, VaultError, bad, data, keys, object,
};
use crate::stored::Stored;

// The two fields by which a request can name a secret ID.
const ID: &str = "secret_id";
const ACCESSOR: &str = "secret_id_accessor";

pub(super) fn routes() -> Vec<Route<Context>> {
    let route = |pattern| Route::new(pattern).name(roles::LOWERCASE_NAME);
    vec![
        route("role/{role_name}/secret-id")
            .list("app-role-list-secret-ids", "List the secret ID accessors.")
            .run(list)
            .write("app-role-write-secret-id", "Generate a secret ID.")
            .takes(NEW_REQUEST)
            .returns(NEW)
            .run(async |cx: Context| create(&cx, uuid().into()).await),
        route("role/{role_name}/custom-secret-id")
            .write("app-role-write-custom-secret-id", "Register a secret ID.")
            .takes(NEW_REQUEST)
            .returns(NEW)
            .run(async |cx: Context| create(&cx, required(cx.fields(), ID)?.into()).await),
        route("role/{role_name}/secret-id/lookup")
            .write("app-role-look-up-secret-id", "Read a secret ID's limits.")
            .takes(ID_REQUEST)
            .may_return(DETAILS)
            .run(|cx| look_up(cx, ID)),
        route("role/{role_name}/secret-id/destroy")
            .write("app-role-destroy-secret-id", "Destroy a secret ID.")
            .takes(ID_REQUEST)
            .run(|cx| destroy(cx, ID))
            .delete("app-role-delete-secret-id", "Destroy a secret ID.")
            .query("secret_id  string!  The secret ID.")
            .run(|cx| delete(cx, ID)),
        route("role/{role_name}/secret-id-accessor/lookup")
            .write(
                "app-role-look-up-secret-id-by-accessor",
                "Read a secret ID's limits.",
            )
            .takes(ACCESSOR_REQUEST)
            .may_return(DETAILS)
            .run(|cx| look_up(cx, ACCESSOR)),
        route("role/{role_name}/secret-id-accessor/destroy")
            .write(
                "app-role-destroy-secret-id-by-accessor",
                "Destroy a secret ID.",
            )
            .takes(ACCESSOR_REQUEST)
            .run(|cx| destroy(cx, ACCESSOR))
            .delete(
                "app-role-delete-secret-id-by-accessor",
                "Destroy a secret ID.",
            )
            .query("secret_id_accessor  string!  Its accessor.")
            .run(|cx| delete(cx, ACCESSOR)),
    ]
}

async fn list(cx: Context) -> Result<Response, VaultError> {
    let Some(role) = named(&cx).await? else {
        return bad(no_role(&cx));
    };
    let (folder, mut accessors) = (role.folder(), Vec::new());
    for name in cx.storage().list(&folder).await? {
        let entry = SecretId::get(cx.storage(), &format!("{folder}{name}")).await?;
        accessors.extend(entry.map(|entry| entry.secret_id_accessor));
        tokio::task::consume_budget().await;
    }
    accessors.sort();
    keys(accessors)
}

async fn create(cx: &Context, id: Zeroizing<String>) -> Result<Response, VaultError> {
    let (storage, fields) = (cx.storage(), cx.fields());
    let role = named(cx).await?.ok_or(VaultError::UnsupportedPath)?;
    if !role.bind_secret_id {
        return bad("bind_secret_id is not set on the role");
    }
    if ID_BYTES_MAX < id.len() {
        return Err(VaultError::Internal(format!(
            "secret_id is longer than {ID_BYTES_MAX} bytes"
        )));
    }
    let within = |name: &str, asked: i64, limit: i64| match asked {
        _ if !fields.has(name) => Ok(limit),
        ..0 => bad(format!("{name} cannot be negative")),
        _ if limit <= 0 || (1..=limit).contains(&asked) => Ok(asked),
        _ => bad(format!("{name} cannot exceed the role's secret_id_{name}")),
    };
    let uses = within(
        "num_uses",
        fields.integer("num_uses")?,
        role.secret_id_num_uses,
    )?;
    let ttl = match fields.has_duration("ttl") {
        true => within("ttl", nanoseconds(fields, "ttl")?, role.secret_id_ttl)?,
        false => role.secret_id_ttl,
    };
    let seconds = u64::try_from(ttl / SECOND)
        .unwrap_or(u64::MAX)
        .min(cx.leases().max_seconds);
    let mut entry = SecretId::new(cx.now(), uses, seconds.cast_signed());
    entry.secret_id_ttl = ttl;
    entry.metadata = metadata(&fields.text("metadata")?)?;
    entry.cidr_list = networks::parse(fields, "cidr_list")?.unwrap_or_default();
    entry.token_cidr_list = networks::parse(fields, "token_bound_cidrs")?.unwrap_or_default();
    networks::check_subset(&entry.cidr_list, role.login_cidrs())?;
    networks::check_subset(&entry.token_cidr_list, &role.token.token_bound_cidrs)?;

    let secret_id_hmac = role.hmac(&id);
    let key = role.folder() + &secret_id_hmac;
    if storage.get_for_update(&key).await?.is_some() {
        return Err(VaultError::Internal(
            "SecretID is already registered".to_owned(),
        ));
    }
    let accessor_key = role
        .folders()
        .accessor_key(storage, &entry.secret_id_accessor)
        .await?;
    Accessor { secret_id_hmac }.put(storage, &accessor_key);
    entry.put(storage, &key);
    Ok(data(object(json!({
        "secret_id": *id,
        "secret_id_accessor": entry.secret_id_accessor,
        "secret_id_ttl": seconds,
        "secret_id_num_uses": uses,
    }))))
}

/// Parses a JSON object or `key=value,…`, either of which may be in base64.
fn metadata(text: &str) -> Result<BTreeMap<String, String>, VaultError> {
    let decoded = BASE64.decode(text.trim()).ok();
    let text = decoded
        .as_deref()
        .map_or(text.into(), String::from_utf8_lossy);
    let pair = |pair: &str| {
        let (key, value) = pair
            .split_once('=')
            .filter(|(_, value)| !value.contains('='))?;
        Some((key.trim().to_lowercase(), value.trim().to_lowercase()))
    };
    let pairs = || {
        text.split(',')
            .filter(|pair| !pair.trim().is_empty())
            .map(pair)
            .collect()
    };
    let parsed: Option<BTreeMap<String, String>> = match serde_json::from_str::<Option<_>>(&text) {
        Ok(object) => Some(object.unwrap_or_default()),
        Err(_) => pairs(),
    };
    match parsed {
        Some(pairs)
            if pairs
                .iter()
                .all(|(key, value)| !key.is_empty() && !value.is_empty()) =>
        {
            Ok(pairs)
        }
        _ => bad("failed to parse metadata: expected non-empty strings as JSON or key=value pairs"),
    }
}

/// The role, and the key of the secret ID in `field`; `None` for an unknown accessor.
async fn locate(
    cx: &Context,
    field: &str,
    given: &str,
) -> Result<(Role, Option<String>), VaultError> {
    if given.is_empty() {
        return bad(format!("missing {field}"));
    }
    let role = named(cx)
        .await?
        .ok_or_else(|| VaultError::Internal(no_role(cx)))?;
    let hmac = if field == ACCESSOR {
        let key = role.folders().accessor_key(cx.storage(), given).await?;
        Accessor::get(cx.storage(), &key)
            .await?
            .map(|accessor| accessor.secret_id_hmac)
    } else {
        Some(role.hmac(given))
    };
    let key = hmac.map(|hmac| role.folder() + &hmac);
    Ok((role, key))
}

async fn look_up(cx: Context, field: &'static str) -> Result<Response, VaultError> {
    let given = Zeroizing::new(cx.fields().text(field)?);
    let (_, Some(key)) = locate(&cx, field, &given).await? else {
        // Terraform recognizes a used secret ID by this text.
        return Ok(Response {
            status: Some(404),
            shape: Shape::Bare,
            ..data(object(json!({"errors": [NO_ACCESSOR]})))
        });
    };
    let entry = SecretId::get(cx.storage(), &key).await?;
    Ok(entry.map(|entry| data(entry.shown())).unwrap_or_default())
}

async fn destroy(cx: Context, field: &'static str) -> Result<(), VaultError> {
    remove(&cx, field, &Zeroizing::new(cx.fields().text(field)?)).await
}

async fn delete(cx: Context, field: &'static str) -> Result<(), VaultError> {
    remove(&cx, field, cx.query(field).unwrap_or_default()).await
}

async fn remove(cx: &Context, field: &str, given: &str) -> Result<(), VaultError> {
    let (role, Some(key)) = locate(cx, field, given).await? else {
        return Err(VaultError::Internal(NO_ACCESSOR.to_owned()));
    };
    match SecretId::get_for_update(cx.storage(), &key).await? {
        Some(entry) => entry.delete(cx.storage(), role.folders(), &key).await,
        None if field == ACCESSOR => Err(VaultError::Forbidden("invalid secret id accessor")),
        None => Ok(()),
    }
}

fn no_role(cx: &Context) -> String {
    format!("role {:?} does not exist", cx.param("role_name"))
}

const NO_ACCESSOR: &str = "failed to find accessor entry for secret_id_accessor";

const ID_REQUEST: Schema = Schema::new("SecretIdRequest", "secret_id  string!  The secret ID.");
const ACCESSOR_REQUEST: Schema = Schema::new(
    "SecretIdAccessorRequest",
    "secret_id_accessor  string!  The secret ID's accessor.",
);
const NEW_REQUEST: Schema = Schema::new(
    "NewSecretIdRequest",
    "secret_id          string    Only for custom-secret-id.
     metadata           string    A JSON object of strings, copied to each token.
     cidr_list          [string]  Client addresses that may log in.
     token_bound_cidrs  [string]  Client addresses that may use the token.
     num_uses           integer   At most the role's secret_id_num_uses.
     ttl                duration  At most the role's secret_id_ttl.",
);
const NEW: Schema = Schema::new(
    "NewSecretId",
    "secret_id           string!
     secret_id_accessor  string!
     secret_id_num_uses  integer!
     secret_id_ttl       integer!",
);
const DETAILS: Schema = Schema::new(
    "SecretId",
    "secret_id_accessor  string!
     secret_id_num_uses  integer!
     secret_id_ttl       integer!
     creation_time       time!
     expiration_time     time!
     last_updated_time   time!
     metadata            {string}!
     cidr_list           [string]!
     token_bound_cidrs   [string]!",
);
