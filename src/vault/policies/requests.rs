//! `sys/policies/acl` and the older `sys/policy`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};

use super::rules::{Policy, point_in_time};
use super::store::{DEFAULT, POLICIES, RESPONSE_WRAPPING, ROOT, StoredPolicy, find, now, path_of};
use crate::membership::timestamp::Timestamp;
use crate::vault::fields::Fields;
use crate::vault::mount_paths::keys_below;
use crate::vault::router::{data, data_twice};
use crate::vault::storage::{Committed, Session};
use crate::vault::unseal::bad;
use crate::vault::{Method, Request, Response, Vault, VaultError, object};

/// Which of the two names of one thing was asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::vault) enum Generation {
    /// `sys/policy`: answers in two places, and calls the text `rules`.
    First,
    /// `sys/policies/acl`.
    Second,
}

impl Vault {
    /// A policy by its name, or all of them; `None` asks for another try.
    pub(in crate::vault) async fn policy(
        &self,
        session: &Session,
        generation: Generation,
        name: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        let given = name.strip_prefix('/').unwrap_or(name);
        if given.starts_with('/') {
            // Rules for the policy of that name would not have been asked.
            return Err(VaultError::UnsupportedPath);
        }
        let name = given.trim().to_lowercase();
        let is_folder = name.is_empty() || name.ends_with('/');
        match request.method {
            Method::List => list(session, generation, &name).await.map(Some),
            Method::Read if name.is_empty() && generation == Generation::First => {
                list(session, generation, &name).await.map(Some)
            }
            _ if is_folder => Err(VaultError::UnsupportedOperation),
            Method::Read => read(session, generation, &name).await.map(Some),
            Method::Update => self.set_policy(session, generation, given, request).await,
            Method::Delete => self.delete_policy(session, &name).await,
            Method::Patch | Method::Help | Method::Recover => Err(VaultError::UnsupportedOperation),
        }
    }

    async fn set_policy(
        &self,
        session: &Session,
        generation: Generation,
        given: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        let name = given.trim().to_lowercase();
        let mut warnings = Vec::new();
        if name != given {
            warnings.push(format!("policy name was converted to {name}"));
        }
        let body = request.body.as_ref();
        let raw = text_of(Fields::of(body), generation, &mut warnings)?;
        let policy = match Policy::parse(&raw) {
            Ok(policy) => policy,
            Err(reason) => return bad(format!("failed to parse policy: {reason}")),
        };
        if [ROOT, RESPONSE_WRAPPING].contains(&name.as_str()) {
            return bad(format!("cannot update {name:?} policy"));
        }
        let cas_required = Fields::of(body).boolean("cas_required")?.unwrap_or(false);
        let (known, stored) = find(session, &name).await?;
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
        let path = path_of(&name);
        let mut batch = session.batch();
        batch.expect(&path, stored.as_deref());
        batch.put(&path, &next.to_json());
        warnings.extend(batch.warnings(self.entry_bytes_max()));
        Ok(match self.commit(batch).await? {
            Committed::Conflict => None,
            Committed::Applied => Some(Response {
                warnings,
                ..Response::default()
            }),
        })
    }

    async fn delete_policy(
        &self,
        session: &Session,
        name: &str,
    ) -> Result<Option<Response>, VaultError> {
        match name {
            ROOT | RESPONSE_WRAPPING => return bad(format!("cannot delete {name:?} policy")),
            DEFAULT => return bad("cannot delete default policy"),
            _ => {}
        }
        let mut batch = session.batch();
        batch.delete(&path_of(name));
        self.commit(batch).await?;
        Ok(Some(Response::default()))
    }
}

async fn list(
    session: &Session,
    generation: Generation,
    prefix: &str,
) -> Result<Response, VaultError> {
    let mut names = Vec::new();
    for path in keys_below(session, path_of(prefix)).await? {
        let name = path.strip_prefix(POLICIES).unwrap_or_default();
        // Nobody can be given it.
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

async fn read(
    session: &Session,
    generation: Generation,
    name: &str,
) -> Result<Response, VaultError> {
    let policy = match name {
        ROOT => StoredPolicy::default(),
        _ => find(session, name).await?.0.ok_or(VaultError::NotFound)?,
    };
    let field = match generation {
        Generation::First => "rules",
        Generation::Second => "policy",
    };
    // Clients compare: what is not needed is left out.
    let mut told = object(json!({"name": name, field: policy.raw}));
    if policy.cas_required {
        told.insert("cas_required".to_owned(), json!(true));
        told.insert("version".to_owned(), json!(policy.data_version));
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
) -> Result<String, VaultError> {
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
    // Some clients encode it, and say so nowhere.
    let decoded = BASE64.decode(&text).ok();
    let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    Ok(decoded.unwrap_or(text))
}

/// `cas`: the version that is replaced, or -1 for none.
fn check_version(
    body: Option<&Map<String, Value>>,
    version: i64,
    is_required: bool,
) -> Result<(), VaultError> {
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
        None => bad("cas must be a version, or -1 for a policy that is not there yet"),
        Some(-1) if version == 0 => Ok(()),
        Some(-1) => bad("check-and-set parameter set to -1 on existing entry"),
        Some(given) if given == version => Ok(()),
        Some(given) => bad(format!(
            "check-and-set parameter {given} did not match the current version {version}"
        )),
    }
}

fn expiration(
    body: Option<&Map<String, Value>>,
    now: Timestamp,
) -> Result<Option<Timestamp>, VaultError> {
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
        None => bad("expiration must be a time as in RFC 3339, or seconds since 1970"),
        Some(expires) if expires <= now => {
            bad("refusing to update policy as expiration time has already elapsed")
        }
        Some(expires) => Ok(Some(expires)),
    }
}
