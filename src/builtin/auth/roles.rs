//! What the auth methods with named roles have in common.

use serde_json::{Map, Value};

use crate::logical::{
    Context, Fields, Issued, Name, Response, Storage, VaultError, bad, is_generic_name,
};
use crate::stored::Stored;

/// Role names are case-insensitive.
pub(super) const NAME: Name = Name {
    canonical: |name| is_generic_name(name).then(|| name.to_lowercase()),
    ignores_case: true,
    ..Name::VERBATIM
};
/// The same, where OpenBao checks its ACL against the lowercase name.
pub(super) const LOWERCASE_NAME: Name = Name {
    reference: NAME.canonical,
    ..NAME
};

pub(super) fn key(name: &str) -> String {
    format!("role/{}", name.to_lowercase())
}

pub(super) async fn list(cx: Context) -> Result<Response, VaultError> {
    cx.list_stored(&key("")).await
}

pub(super) async fn delete(cx: Context) -> Result<(), VaultError> {
    cx.storage().delete(&key(cx.param("name")));
    Ok(())
}

/// The role that a client names in a login. No token is issued if it changes meanwhile.
pub(super) async fn for_login<R: Stored>(
    cx: &Context,
    name: &str,
) -> Result<Option<R>, VaultError> {
    match is_generic_name(name) {
        true => R::get_for_update(cx.storage(), &key(name)).await,
        false => Ok(None),
    }
}

/// The role that `field` of a token's internal data names.
pub(super) async fn for_renewal<R: Stored>(
    storage: &dyn Storage,
    token: &Issued,
    field: &str,
) -> Result<R, VaultError> {
    let name = token.internal_data[field].as_str().unwrap_or_default();
    let role = R::get(storage, &key(name)).await?;
    role.ok_or_else(|| VaultError::Internal(format!("role {name:?} does not exist during renewal")))
}

/// A copy of the request body.
pub(super) fn body(cx: &Context) -> Map<String, Value> {
    cx.body().cloned().unwrap_or_default()
}

/// A text field that must not be empty.
pub(super) fn required(fields: Fields<'_>, name: &str) -> Result<String, VaultError> {
    match fields.text(name)? {
        text if text.is_empty() => bad(format!("missing {name}")),
        text => Ok(text),
    }
}

/// A list field. Commas separate the items of a text, but not those of an array.
pub(super) fn list_field(
    body: &Map<String, Value>,
    name: &str,
) -> Result<Option<Vec<String>>, VaultError> {
    Fields::of(Some(body)).items(name)
}

/// A field that holds a JSON object.
pub(super) fn object_field(
    body: &Map<String, Value>,
    name: &str,
) -> Result<Option<Map<String, Value>>, VaultError> {
    match body.get(name) {
        None => Ok(None),
        Some(Value::Null) => Ok(Some(Map::new())),
        Some(Value::Object(fields)) => Ok(Some(fields.clone())),
        Some(_) => bad(format!("{name} must be a JSON object")),
    }
}
