//! The `token_*` fields that the users and roles of every auth method share.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::logical::{Fields, Grant, LeaseLimits, Response, VaultError, bad, cidrs, object};
use crate::stored::{is_zero, refuse_unknown_restrictions};

/// Stored durations are in nanoseconds.
pub(super) const SECOND: i64 = 1_000_000_000;
const SERVICE: u8 = 1;
const BATCH: u8 = 2;

/// The fields that an auth method also accepts without `token_`, each with the name
/// under which it stores that copy.
pub(super) type Deprecated = &'static [(&'static str, &'static str)];

/// Flattened into a stored user or role.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TokenFields {
    pub(super) token_bound_cidrs: Vec<String>,
    token_explicit_max_ttl: i64,
    token_max_ttl: i64,
    token_no_default_policy: bool,
    token_num_uses: i64,
    token_period: i64,
    token_policies: Vec<String>,
    token_type: u8,
    token_ttl: i64,
    token_strictly_bind_ip: bool,
    /// Only Vault has it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    alias_metadata: BTreeMap<String, String>,
    /// The deprecated and unknown fields of the whole entry.
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

impl TokenFields {
    /// Applies the fields that a request has. A current name wins over a deprecated one.
    pub(super) fn update(
        &mut self,
        body: &Map<String, Value>,
        deprecated: Deprecated,
    ) -> Result<(), VaultError> {
        // A null duration is absent, so it must not hide a value under its other name.
        let mut body = body.clone();
        body.retain(|name, value| !(value.is_null() && is_duration(name)));
        let body = &body;
        let given = body.iter().filter(|(name, _)| name.starts_with("token_"));
        let mut given: Map<_, _> = given
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        for (name, _) in deprecated {
            if let Some(value) = body.get(*name) {
                given
                    .entry(format!("token_{name}"))
                    .or_insert_with(|| value.clone());
            }
        }
        self.set(Fields::of(Some(&given)))?;
        if given.contains_key("token_policies") && !body.contains_key("token_policies") {
            self.token_policies = normalized(&self.token_policies);
        }
        if body.contains_key("alias_metadata") {
            self.alias_metadata = Fields::of(Some(body))
                .pairs("alias_metadata")?
                .unwrap_or_default();
        }
        let updated = json!(self);
        for (name, stored) in deprecated {
            let current = format!("token_{name}");
            if body.contains_key(*name) {
                self.other
                    .insert((*stored).to_owned(), updated[&current].clone());
            } else if body.contains_key(&current) {
                self.other.remove(*stored);
            }
        }
        self.validate()
    }

    fn set(&mut self, fields: Fields<'_>) -> Result<(), VaultError> {
        for (name, duration) in [
            ("token_ttl", &mut self.token_ttl),
            ("token_max_ttl", &mut self.token_max_ttl),
            ("token_explicit_max_ttl", &mut self.token_explicit_max_ttl),
            ("token_period", &mut self.token_period),
        ] {
            if fields.has(name) {
                *duration = nanoseconds(fields, name)?;
            }
        }
        for (name, flag) in [
            ("token_no_default_policy", &mut self.token_no_default_policy),
            ("token_strictly_bind_ip", &mut self.token_strictly_bind_ip),
        ] {
            *flag = fields.boolean(name)?.unwrap_or(*flag);
        }
        if let Some(policies) = fields.comma_texts("token_policies")? {
            self.token_policies = policies;
        }
        if fields.has("token_num_uses") {
            self.token_num_uses = fields.integer("token_num_uses")?;
        }
        if fields.has("token_type") {
            self.token_type = match fields.text("token_type")?.as_str() {
                "" | "default" => 0,
                "service" => SERVICE,
                "batch" => BATCH,
                other => return bad(format!("invalid 'token_type' value {other:?}")),
            };
        }
        let mut bound = None;
        cidrs::update(fields, &mut bound, &mut None)?;
        if let Some(bound) = bound {
            self.token_bound_cidrs = bound;
        }
        Ok(())
    }

    fn validate(&self) -> Result<(), VaultError> {
        if self.token_num_uses < 0 {
            return bad("'token_num_uses' cannot be negative");
        }
        if 0 < self.token_max_ttl && self.token_max_ttl < self.token_ttl {
            return bad("'token_ttl' cannot be greater than 'token_max_ttl'");
        }
        if self.token_type == BATCH && (self.token_period != 0 || self.token_num_uses != 0) {
            return bad("'token_type' cannot be 'batch' for periodic or limited-use tokens");
        }
        if self.token_strictly_bind_ip && !self.token_bound_cidrs.is_empty() {
            return bad(
                "'token_strictly_bind_ip' conflicts with 'token_bound_cidrs'; set only one",
            );
        }
        Ok(())
    }

    pub(super) fn check_period(&self, limits: LeaseLimits) -> Result<(), VaultError> {
        if limits.max_seconds < (self.token_period / SECOND).unsigned_abs() {
            return bad("the period is greater than the mount's maximum lease TTL");
        }
        Ok(())
    }

    /// The response to a write.
    pub(super) fn written(&self, limits: LeaseLimits) -> Response {
        let mut response = Response::default();
        if limits.max_seconds < (self.token_max_ttl / SECOND).unsigned_abs() {
            let warning = "token_max_ttl exceeds the mount's maximum TTL, which still applies";
            response.warnings.push(warning.to_owned());
        }
        response
    }

    /// The token settings for a login or renewal.
    pub(super) fn grant(&self) -> Result<Grant, VaultError> {
        refuse_unknown_restrictions(&self.other)?;
        Ok(Grant {
            alias_custom_metadata: self.alias_metadata.clone(),
            policies: self.token_policies.clone(),
            is_without_default: self.token_no_default_policy,
            ttl: self.token_ttl,
            max_ttl: self.token_max_ttl,
            explicit_max_ttl: self.token_explicit_max_ttl,
            period: self.token_period,
            num_uses: self.token_num_uses,
            bound_cidrs: self.token_bound_cidrs.clone(),
            binds_client: self.token_strictly_bind_ip,
            token_type: self.token_type,
            ..Grant::default()
        })
    }

    /// The response to a read. A deprecated name appears only if it was written.
    pub(super) fn shown(&self, deprecated: Deprecated) -> Map<String, Value> {
        let mut shown = object(json!({
            "token_bound_cidrs": self.token_bound_cidrs,
            "token_explicit_max_ttl": self.token_explicit_max_ttl / SECOND,
            "token_max_ttl": self.token_max_ttl / SECOND,
            "token_no_default_policy": self.token_no_default_policy,
            "token_num_uses": self.token_num_uses,
            "token_period": self.token_period / SECOND,
            "token_policies": self.token_policies,
            "token_strictly_bind_ip": self.token_strictly_bind_ip,
            "token_ttl": self.token_ttl / SECOND,
            "token_type": match self.token_type { SERVICE => "service", BATCH => "batch", _ => "default" },
        }));
        for (name, stored) in deprecated {
            if !self.other.get(*stored).is_none_or(is_zero) {
                shown.insert((*name).to_owned(), shown[&format!("token_{name}")].clone());
            }
        }
        if !self.alias_metadata.is_empty() {
            shown.insert("alias_metadata".to_owned(), json!(self.alias_metadata));
        }
        shown
    }
}

/// Policy names as a token carries them: lowercase, sorted and unique.
pub(super) fn normalized(policies: &[String]) -> Vec<String> {
    let names = policies.iter().map(|name| name.trim().to_lowercase());
    let mut names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
    names.sort();
    names.dedup();
    names
}

/// Refuses to renew a token whose policies are no longer those that a login would grant.
pub(super) fn check_same_policies(
    grant: &Grant,
    token: &crate::logical::Issued,
) -> Result<(), VaultError> {
    let own = |policies| {
        normalized(policies)
            .into_iter()
            .filter(|name| name != "default")
    };
    match own(&grant.policies).eq(own(&token.policies)) {
        true => Ok(()),
        false => Err(VaultError::Internal(
            "policies have changed, not renewing".to_owned(),
        )),
    }
}

/// Whether a field of a user or role holds a duration.
pub(super) fn is_duration(name: &str) -> bool {
    name.ends_with("ttl") || name.ends_with("period")
}

/// A duration field, cut to whole seconds.
pub(super) fn nanoseconds(fields: Fields<'_>, name: &str) -> Result<i64, VaultError> {
    let seconds = i64::try_from(fields.seconds(name)?).unwrap_or(i64::MAX);
    Ok(seconds.saturating_mul(SECOND))
}

/// The request fields of every role or user.
pub(super) const TOKEN_FIELDS: &str = "
    token_policies           [string]  The token's policies, besides default.
    token_ttl                duration  Its initial TTL. Default: the mount's.
    token_max_ttl            duration  The limit for renewals. Default: the mount's.
    token_explicit_max_ttl   duration  A limit that also holds for a periodic token.
    token_period             duration  Makes it periodic: each renewal gives this TTL.
    token_num_uses           integer   How many requests it can make; 0 is unlimited.
    token_no_default_policy  boolean   Omit the default policy.
    token_type               string    service, batch or default, which is the mount's.
    token_bound_cidrs        [string]  Client addresses that may use the token.
    token_strictly_bind_ip   boolean   Bind the token to the requesting address.
    alias_metadata           {string}  Custom metadata for the entity alias.
    policies                 [string]  The older name of token_policies.";
/// Older names, which each method has some of.
pub(super) const OLDER_LIMITS: &str = "
    ttl          duration  The older name of token_ttl.
    max_ttl      duration  The older name of token_max_ttl.
    bound_cidrs  [string]  The older name of token_bound_cidrs.";
pub(super) const OLDER_PERIOD: &str = "period  duration  The older name of token_period.";
pub(super) const OLDER_USES: &str = "num_uses  integer  The older name of token_num_uses.";

/// The schema of a request or response with its own fields and the token fields.
macro_rules! schema {
    (request $name:literal, $fields:literal, $($older:ident),+) => {
        $crate::logical::Schema::new($name, $fields).including(&[
            $crate::auth::token_fields::TOKEN_FIELDS,
            $($crate::auth::token_fields::$older),+
        ])
    };
    (response $name:literal, $fields:literal) => {
        $crate::logical::Schema::new(
            $name,
            concat!(
                $fields,
                "
            alias_metadata           {string}
            token_bound_cidrs        [string]!
            token_explicit_max_ttl   integer!
            token_max_ttl            integer!
            token_no_default_policy  boolean!
            token_num_uses           integer!
            token_period             integer!
            token_policies           [string]!
            token_strictly_bind_ip   boolean!
            token_ttl                integer!
            token_type               string!"
            ),
        )
    };
}
pub(super) use schema;
