//! `sys/policies/password`.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;

use super::{Call, Route};
use crate::builtin::password_policy::{PasswordPolicy, StoredPasswordPolicy};
use crate::logical::{Name, PASSWORD_POLICIES, Schema, bad, data, keys};
use crate::vault::mounts::MountStorage;
use crate::vault::storage::keys_below;
use crate::vault::{Response, Result, VaultError, object};

const POLICY: Schema = Schema::new(
    "PasswordPolicy",
    "policy  string!  The length and the rules, in HCL or JSON. A request may encode it in base64.",
);
const PASSWORD: Schema = Schema::new("GeneratedPassword", "password  string!");

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("policies/password")
            .list(
                "policies-list-password-policies",
                "List the password policies.",
            )
            .run(list),
        Route::new("policies/password/{*name}/generate")
            .name(Name::PATH)
            .read(
                "policies-generate-password-from-password-policy",
                "Generate a password.",
            )
            .returns(PASSWORD)
            .run(async |call: Call| {
                let policy = PasswordPolicy::parse_stored(&text(&call).await?)?;
                let mut response = data(object(json!({"password": policy.generate(|_| false)})));
                let skipped = |it| format!("a part of the password policy has no effect: {it}");
                response
                    .warnings
                    .extend(policy.warnings().iter().map(skipped));
                Ok(response)
            }),
        Route::new("policies/password/{*name}")
            .name(Name::PATH)
            .read("policies-read-password-policy", "Read a password policy.")
            .returns(POLICY)
            .run(async |call: Call| Ok(data(object(json!({"policy": text(&call).await?})))))
            .write(
                "policies-write-password-policy",
                "Create or replace a password policy.",
            )
            .takes(POLICY)
            .run(write)
            .delete(
                "policies-delete-password-policy",
                "Delete a password policy.",
            )
            .run(delete),
    ]
}

fn key(call: &Call) -> String {
    [PASSWORD_POLICIES, call.param("name")].concat()
}

async fn list(call: Call) -> Result<Response> {
    let paths = keys_below(&call.session, PASSWORD_POLICIES.to_owned()).await?;
    let mut names = Vec::from_iter(
        paths
            .iter()
            .map(|it| it[PASSWORD_POLICIES.len()..].to_owned()),
    );
    names.sort();
    keys(names)
}

async fn text(call: &Call) -> Result<String> {
    let storage = MountStorage::new(Arc::clone(&call.session), String::new());
    let found = StoredPasswordPolicy::find(&*storage, call.param("name")).await?;
    Ok(found.ok_or(VaultError::NotFound)?.policy)
}

async fn write(call: Call) -> Result<Option<Response>> {
    call.storage.require_level(6, "a password policy")?;
    let given = call.fields().text("policy")?;
    if given.is_empty() {
        return bad("missing policy");
    }
    let decoded = BASE64.decode(given.replace(['\r', '\n'], "")).ok();
    let policy = decoded.and_then(|it| String::from_utf8(it).ok());
    // OpenBao's parser refuses a byte order mark.
    let policy = (policy.unwrap_or(given).trim_start_matches('\u{feff}')).to_owned();
    PasswordPolicy::parse(&policy)?;
    let (mut batch, stored) = (call.session.batch(), json!(StoredPasswordPolicy { policy }));
    batch.put(&key(&call), stored.to_string().as_bytes());
    call.storage.finish(batch, Response::default()).await
}

async fn delete(call: Call) -> Result<Option<Response>> {
    let mut batch = call.session.batch();
    batch.delete(&key(&call));
    call.storage.finish(batch, Response::default()).await
}
