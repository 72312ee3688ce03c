//! Matches the claims of a verified token against a role.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::role::Role;
use crate::auth::signed_token::{Claims, values};
use crate::logical::{Grant, VaultError, bad, glob};

pub(super) fn grant(role: &Role, name: &str, token: &Claims) -> Result<Grant, VaultError> {
    let claims = &token.all;
    if role.audiences().is_empty() && !token.audiences.is_empty() {
        return bad("audience claim found in JWT but no audiences bound to the role");
    }
    check_bound(role, claims)?;
    let user = match role.user_claim_json_pointer {
        true => select(claims, &role.user_claim),
        false => &claims[&role.user_claim],
    };
    let Some(user) = user.as_str().filter(|user| !user.is_empty()) else {
        return bad(format!(
            "claim {:?} not found in token, or not a string",
            role.user_claim
        ));
    };
    let mut metadata = mapped(role, claims)?;
    metadata.insert("role".to_owned(), name.to_owned());
    Ok(Grant {
        name: user.to_owned(),
        display_name: user.to_owned(),
        alias_metadata: metadata.clone(),
        metadata,
        group_aliases: groups(&role.groups_claim, claims)?,
        internal_data: json!({"role": name, "role_type": "native"}),
        ..role.token.grant()?
    })
}

/// Whether `claims` lack one that the role reads.
pub(super) fn are_missing(role: &Role, claims: &Value) -> bool {
    let bound = role.bound_claims.iter().flat_map(|it| it.keys());
    let mapped = role.claim_mappings.iter().flat_map(BTreeMap::keys);
    let mut names = bound
        .chain(mapped)
        .chain([&role.user_claim, &role.groups_claim]);
    names.any(|name| !name.is_empty() && select(claims, name).is_null() && claims[name].is_null())
}

/// A name that starts with `/` is a JSON pointer. A missing claim is null.
fn select<'a>(claims: &'a Value, name: &str) -> &'a Value {
    match name.starts_with('/') {
        true => claims.pointer(name).unwrap_or(&Value::Null),
        false => &claims[name],
    }
}

fn check_bound(role: &Role, claims: &Value) -> Result<(), VaultError> {
    let matches =
        |bound: &Value, given: &Value| match (role.bound_claims_type.as_str(), bound, given) {
            ("glob", Value::String(bound), Value::String(given)) => glob::matches(bound, given),
            // `7.0` is `7`. Two integers are compared exactly.
            ("" | "string", Value::Number(bound), Value::Number(given))
                if bound.is_f64() || given.is_f64() =>
            {
                bound.as_f64().is_some() && bound.as_f64() == given.as_f64()
            }
            ("" | "string", Value::String(_) | Value::Bool(_) | Value::Number(_), _) => {
                bound == given
            }
            _ => false,
        };
    for (name, bound) in role.bound_claims.iter().flatten() {
        let is_accepted = |given| values(bound).iter().any(|bound| matches(bound, given));
        let problem = match select(claims, name) {
            Value::Null => "is missing",
            given if values(given).iter().any(is_accepted) => continue,
            _ => "does not match any associated bound claim values",
        };
        return bad(format!("error validating claims: claim {name:?} {problem}"));
    }
    Ok(())
}

fn mapped(role: &Role, claims: &Value) -> Result<BTreeMap<String, String>, VaultError> {
    let mut metadata = BTreeMap::new();
    for (name, key) in role.claim_mappings.iter().flatten() {
        let text = match select(claims, name) {
            Value::Null => continue,
            Value::String(text) => text.clone(),
            _ => return bad(format!("error converting claim {name:?} to string")),
        };
        metadata.insert(key.clone(), text);
    }
    Ok(metadata)
}

fn groups(name: &str, claims: &Value) -> Result<Vec<String>, VaultError> {
    if name.is_empty() {
        return Ok(Vec::new());
    }
    let claim = select(claims, name);
    if claim.is_null() || !values(claim).iter().all(Value::is_string) {
        return bad(format!(
            "groups claim {name:?} is missing or not a list of strings"
        ));
    }
    let groups = values(claim).iter().filter_map(Value::as_str);
    Ok(groups
        .filter(|group| !group.is_empty())
        .map(str::to_owned)
        .collect())
}
