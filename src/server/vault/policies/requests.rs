//! `sys/policies/acl` and the older `sys/policy`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};

use super::rules::{Policy, point_in_time};
use super::store::{DEFAULT, POLICIES, RESPONSE_WRAPPING, ROOT, StoredPolicy, find, now, path_of};
use super::{Call, Route};
use crate::logical::{Fields, Name, Schema, bad, data, data_twice};
use crate::membership::timestamp::Timestamp;
use crate::vault::storage::{LOCKOUT, keys_below};
use crate::vault::{Method, Response, Result, VaultError, object};

/// Which of the two policy APIs the request uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Generation {
    /// `sys/policy`: repeats its data at the top level, and calls the policy text `rules`.
    First,
    /// `sys/policies/acl`.
    Second,
}

const NAME: Name = Name {
    canonical: |name| (!name.starts_with('/')).then(|| name.trim().to_lowercase()),
    ignores_case: true,
    reference: |name| {
        let parts: Vec<&str> = name
            .trim()
            .split('/')
            .filter(|part| !part.is_empty())
            .collect();
        // Go lowercases each character to exactly one character.
        Some(
            parts
                .join("/")
                .chars()
                .filter_map(|letter| letter.to_lowercase().next())
                .collect(),
        )
    },
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("policies/acl")
            .list("policies-list-acl-policies", "List the policies.")
            .run(|call| list(call, Generation::Second)),
        Route::new("policies/acl/{*name}")
            .name(NAME)
            .read("policies-read-acl-policy", "Read a policy.")
            .returns(POLICY)
            .run(|call| read(call, Generation::Second))
            .list("", "List the policies with this prefix.")
            .run(|call| list(call, Generation::Second))
            .write("policies-write-acl-policy", "Create or replace a policy.")
            .takes(POLICY_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(|call| write(call, Generation::Second))
            .delete("policies-delete-acl-policy", "Delete a policy.")
            .run(delete),
        Route::new("policy")
            .read("policies-list-acl-policies-2", "List the policies.")
            .returns(POLICY_NAMES)
            .run(|call| list(call, Generation::First))
            .also(Method::List),
        Route::new("policy/{*name}")
            .name(NAME)
            .read("policies-read-acl-policy-2", "Read a policy.")
            .returns(OLDER_POLICY)
            .run(|call| read(call, Generation::First))
            .list("", "List the policies with this prefix.")
            .run(|call| list(call, Generation::First))
            .write("policies-write-acl-policy-2", "Create or replace a policy.")
            .takes(OLDER_POLICY_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(|call| write(call, Generation::First))
            .delete("policies-delete-acl-policy-2", "Delete a policy.")
            .run(delete),
    ]
}

async fn write(call: Call, generation: Generation) -> Result<Option<Response>> {
    let (session, request, name) = (&call.session, &call.request, name_of(&call)?);
    let mut warnings = Vec::new();
    if !request.path.ends_with(&format!("/{name}")) {
        warnings.push(format!("policy name was converted to {name}"));
    }
    let body = request.body.as_ref();
    let raw = text_of(Fields::of(body), generation, &mut warnings)?;
    let policy = match Policy::parse(&raw) {
        Ok(policy) => policy,
        Err(reason) => return bad(format!("failed to parse policy: {reason}")),
    };
    if [ROOT, RESPONSE_WRAPPING].contains(&name) {
        return bad(format!("cannot update {name:?} policy"));
    }
    let cas_required = Fields::of(body).boolean("cas_required")?.unwrap_or(false);
    let (known, stored) = find(session, name).await?;
    let known = known.unwrap_or_default();
    check_version(body, known.data_version, known.cas_required || cas_required)?;
    let now = now();
    let allows =
        |what: &str| Fields::of(body).boolean(&format!("allow_{what}_in_identity_templates"));
    let next = StoredPolicy {
        data_version: known.data_version + 1,
        cas_required,
        templated: policy.is_templated(),
        modified: now.to_string(),
        raw,
        allow_wildcards_in_identity_templates: allows("wildcards")? == Some(true),
        allow_slashes_in_identity_templates: allows("slashes")? == Some(true),
        ..StoredPolicy::default()
    };
    let next = match expiration(body, now)? {
        None => next,
        Some(expires) => StoredPolicy {
            expiration: expires.to_string(),
            ..next
        },
    };
    warnings.extend(policy.warnings);
    let path = path_of(name);
    let mut batch = session.batch();
    batch.expect(&path, stored.as_deref());
    batch.put(&path, &next.to_json());
    warnings.extend(batch.warnings(call.storage.entry_bytes_max()));
    if session.stored(LOCKOUT).await?.is_some() {
        batch.delete(LOCKOUT);
    }
    let response = Response {
        warnings,
        ..Response::default()
    };
    call.storage.finish(batch, response).await
}

async fn delete(call: Call) -> Result<Option<Response>> {
    let (session, name) = (&call.session, name_of(&call)?);
    match name {
        ROOT | RESPONSE_WRAPPING => return bad(format!("cannot delete {name:?} policy")),
        DEFAULT => return bad("cannot delete default policy"),
        _ => {}
    }
    let mut batch = session.batch();
    batch.delete(&path_of(name));
    call.storage.finish(batch, Response::default()).await
}

/// The name of one policy, as opposed to a folder of them.
fn name_of(call: &Call) -> Result<&str> {
    let name = Some(call.param("name")).filter(|name| !name.is_empty() && !name.ends_with('/'));
    name.ok_or(VaultError::UnsupportedOperation)
}

async fn list(call: Call, generation: Generation) -> Result<Response> {
    let (session, prefix) = (&call.session, call.param("name"));
    let mut names = Vec::new();
    for path in keys_below(session, path_of(prefix)).await? {
        let name = path.strip_prefix(POLICIES).unwrap_or_default();
        // This policy cannot be assigned to a token.
        if name != RESPONSE_WRAPPING {
            names.push(name.to_owned());
        }
    }
    if prefix.is_empty() {
        names.push(ROOT.to_owned());
        if !names.iter().any(|name| name == DEFAULT) {
            names.push(DEFAULT.to_owned());
        }
    }
    names.sort();
    if names.is_empty() {
        return Err(VaultError::NotFound);
    }
    Ok(match generation {
        Generation::First => data_twice(object(json!({"keys": names, "policies": names}))),
        Generation::Second => data(object(json!({"keys": names}))),
    })
}

async fn read(call: Call, generation: Generation) -> Result<Response> {
    let (session, name) = (&call.session, name_of(&call)?);
    let policy = match name {
        ROOT => StoredPolicy::default(),
        _ => find(session, name).await?.0.ok_or(VaultError::NotFound)?,
    };
    let field = match generation {
        Generation::First => "rules",
        Generation::Second => "policy",
    };
    // Clients compare the whole response, so omit the fields that do not apply.
    let mut told = object(json!({"name": name, field: policy.raw}));
    if policy.cas_required {
        told.insert("cas_required".to_owned(), json!(true));
        told.insert("version".to_owned(), json!(policy.data_version));
    }
    // A write resets these, so an editor must be able to send them back.
    for (what, is_set) in [
        ("slashes", policy.allow_slashes_in_identity_templates),
        ("wildcards", policy.allow_wildcards_in_identity_templates),
    ] {
        told.extend(is_set.then(|| (format!("allow_{what}_in_identity_templates"), json!(true))));
    }
    if policy.expires().is_some() {
        told.insert("expiration".to_owned(), json!(policy.expiration));
    }
    Ok(match generation {
        Generation::First => data_twice(told),
        Generation::Second => data(told),
    })
}

fn text_of(
    fields: Fields<'_>,
    generation: Generation,
    warnings: &mut Vec<String>,
) -> Result<String> {
    let mut text = fields.text("policy")?;
    if text.is_empty() && generation == Generation::First {
        text = fields.text("rules")?;
        if !text.is_empty() {
            warnings.push("'rules' is deprecated, please use 'policy' instead".to_owned());
        }
    }
    if text.is_empty() {
        return bad("'policy' parameter not supplied or empty");
    }
    Ok(from_base64_or_text(text))
}

/// Some clients send the policy in base64 without saying so.
pub(super) fn from_base64_or_text(text: String) -> String {
    let decoded = BASE64.decode(&text).ok();
    let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.unwrap_or(text)
}

/// `cas`: the version that is replaced, or -1 for none.
fn check_version(body: Option<&Map<String, Value>>, version: i64, is_required: bool) -> Result<()> {
    let Some(given) = body.and_then(|body| body.get("cas")) else {
        return match is_required {
            true => bad("check-and-set parameter required for this call"),
            false => Ok(()),
        };
    };
    let given = match given {
        Value::Number(number) => number.as_i64(),
        Value::String(text) => text.parse().ok(),
        _ => None,
    };
    match given {
        None => bad("cas must be a version, or -1 for a policy that does not exist yet"),
        Some(-1) if version == 0 => Ok(()),
        Some(-1) => bad("check-and-set parameter set to -1 on existing entry"),
        Some(given) if given == version => Ok(()),
        Some(given) => bad(format!(
            "check-and-set parameter {given} did not match the current version {version}"
        )),
    }
}

fn expiration(body: Option<&Map<String, Value>>, now: Timestamp) -> Result<Option<Timestamp>> {
    let fields = Fields::of(body);
    let expires = match (fields.has("expiration"), fields.has("ttl")) {
        (false, false) => return Ok(None),
        (true, true) => return bad("cannot supply both 'expiration' and 'ttl' for policies"),
        (true, false) => body.and_then(|body| point_in_time(&body["expiration"])),
        (false, true) => {
            let seconds = i64::try_from(fields.seconds("ttl")?).unwrap_or(i64::MAX);
            Some(Timestamp {
                seconds: now.seconds.saturating_add(seconds),
                ..now
            })
        }
    };
    match expires {
        None => bad("expiration must be an RFC 3339 time or Unix time in seconds"),
        Some(expires) if expires <= now => {
            bad("refusing to update policy as expiration time has already elapsed")
        }
        Some(expires) => Ok(Some(expires)),
    }
}

const POLICY_NAMES: Schema = Schema::new(
    "PolicyNames",
    "keys      [string]!
     policies  [string]!",
);
const POLICY: Schema = Schema::new(
    "Policy",
    "name          string!
     policy        string!  Its text.
     cas_required  boolean
     version       integer  The value for cas; present if cas_required is set.
     expiration    time
     allow_slashes_in_identity_templates    boolean  Present if it is set.
     allow_wildcards_in_identity_templates  boolean  Present if it is set.",
);
const OLDER_POLICY: Schema = Schema::new(
    "OlderPolicy",
    "name          string!
     rules         string!  Its text.
     cas_required  boolean
     version       integer
     expiration    time
     allow_slashes_in_identity_templates    boolean  Present if it is set.
     allow_wildcards_in_identity_templates  boolean  Present if it is set.",
);
const POLICY_REQUEST: Schema = Schema::new(
    "PolicyRequest",
    "policy                                 string!   HCL or JSON; also in base64.
     cas                                    integer   The version that it replaces, -1 for none.
     cas_required                           boolean   Require cas in later writes.
     expiration                             time      When the policy expires.
     ttl                                    duration  Time until the policy expires.
     allow_slashes_in_identity_templates    boolean   Let a template's value contain /.
     allow_wildcards_in_identity_templates  boolean   Let it contain * and +.",
);
const OLDER_POLICY_REQUEST: Schema = Schema::new(
    "OlderPolicyRequest",
    "policy                                 string    HCL or JSON; also in base64.
     rules                                  string    Deprecated.
     cas                                    integer   The version that it replaces, -1 for none.
     cas_required                           boolean   Require cas in later writes.
     expiration                             time      When the policy expires.
     ttl                                    duration  Time until the policy expires.
     allow_slashes_in_identity_templates    boolean   Let a template's value contain /.
     allow_wildcards_in_identity_templates  boolean   Let it contain * and +.",
);
