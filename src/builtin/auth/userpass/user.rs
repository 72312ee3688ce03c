//! One user, and what tokens that user gets.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::logical::{Fields, Grant, VaultError, bad, cidrs, object};

const NANOSECONDS: i64 = 1_000_000_000;

/// What a request may change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Changes {
    Everything,
    Password,
    Policies,
}

/// As OpenBao stores it. Spans are in nanoseconds; 0 says nothing.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct User {
    token_bound_cidrs: Option<Vec<String>>,
    token_explicit_max_ttl: i64,
    token_max_ttl: i64,
    token_no_default_policy: bool,
    token_num_uses: i64,
    token_period: i64,
    token_policies: Option<Vec<String>>,
    token_type: u8,
    token_ttl: i64,
    token_strictly_bind_ip: bool,
    /// Base64 of the hash's text.
    #[serde(rename = "PasswordHash")]
    password_hash: Option<String>,
    // The older names of three fields, told if those were used.
    #[serde(rename = "Policies")]
    policies: Option<Vec<String>>,
    #[serde(rename = "TTL")]
    ttl: i64,
    #[serde(rename = "MaxTTL")]
    max_ttl: i64,
    #[serde(rename = "BoundCIDRs")]
    bound_cidrs: Option<Vec<String>>,
}

impl User {
    pub(super) fn to_json(&self) -> Vec<u8> {
        let mut json = serde_json::to_vec(self).expect("plain fields always encode");
        json.push(b'\n');
        json
    }

    pub(super) fn hash(&self) -> Option<String> {
        let bytes = BASE64.decode(self.password_hash.as_ref()?).ok()?;
        String::from_utf8(bytes).ok()
    }

    pub(super) fn set_hash(&mut self, hash: &str) {
        self.password_hash = Some(BASE64.encode(hash));
    }

    /// What a request says of the user's tokens.
    pub(super) fn set(&mut self, fields: Fields<'_>, changes: Changes) -> Result<(), VaultError> {
        self.set_policies(fields)?;
        if changes == Changes::Policies {
            return Ok(());
        }
        for (name, older, span, told) in [
            ("token_ttl", "ttl", &mut self.token_ttl, &mut self.ttl),
            (
                "token_max_ttl",
                "max_ttl",
                &mut self.token_max_ttl,
                &mut self.max_ttl,
            ),
        ] {
            if fields.has(older) {
                *span = nanoseconds(fields, older)?;
                *told = *span;
            }
            if fields.has(name) {
                *span = nanoseconds(fields, name)?;
                *told = 0;
            }
        }
        for (name, span) in [
            ("token_explicit_max_ttl", &mut self.token_explicit_max_ttl),
            ("token_period", &mut self.token_period),
        ] {
            if fields.has(name) {
                *span = nanoseconds(fields, name)?;
            }
        }
        if 0 < self.token_max_ttl && self.token_max_ttl < self.token_ttl {
            return bad("'token_ttl' cannot be greater than 'token_max_ttl'");
        }
        if let Some(refused) = fields.boolean("token_no_default_policy")? {
            self.token_no_default_policy = refused;
        }
        if fields.has("token_num_uses") {
            self.token_num_uses =
                i64::try_from(fields.count("token_num_uses")?).unwrap_or(i64::MAX);
        }
        self.set_restrictions(fields)
    }

    fn set_restrictions(&mut self, fields: Fields<'_>) -> Result<(), VaultError> {
        match fields.text("token_type")?.as_str() {
            "" => {}
            "default" | "default-service" => self.token_type = 0,
            "service" => self.token_type = 1,
            "batch" | "default-batch" => self.token_type = 2,
            other => return bad(format!("invalid 'token_type' value {other:?}")),
        }
        if self.token_type == 2 && (self.token_period != 0 || self.token_num_uses != 0) {
            return bad("'token_type' cannot be 'batch' for periodic or limited-use tokens");
        }
        cidrs::update(fields, &mut self.token_bound_cidrs, &mut self.bound_cidrs)?;
        if let Some(is_bound) = fields.boolean("token_strictly_bind_ip")? {
            self.token_strictly_bind_ip = is_bound;
        }
        if self.token_strictly_bind_ip && self.token_bound_cidrs.iter().flatten().next().is_some() {
            return bad(
                "'token_strictly_bind_ip' conflicts with 'token_bound_cidrs'; set only one",
            );
        }
        Ok(())
    }

    fn set_policies(&mut self, fields: Fields<'_>) -> Result<(), VaultError> {
        for (name, is_older) in [("policies", true), ("token_policies", false)] {
            let Some(given) = fields.comma_texts(name)? else {
                continue;
            };
            let mut policies: Vec<String> = given.iter().map(|name| name.to_lowercase()).collect();
            policies.sort();
            policies.dedup();
            self.policies = is_older.then(|| policies.clone());
            self.token_policies = Some(policies);
        }
        Ok(())
    }

    /// Fills the `token_*` fields from their deprecated names, which are all that a user
    /// written by an old Vault has.
    pub(super) fn upgraded(mut self) -> Self {
        for (span, deprecated) in [
            (&mut self.token_ttl, self.ttl),
            (&mut self.token_max_ttl, self.max_ttl),
        ] {
            if *span == 0 {
                *span = deprecated;
            }
        }
        for (list, deprecated) in [
            (&mut self.token_policies, &self.policies),
            (&mut self.token_bound_cidrs, &self.bound_cidrs),
        ] {
            if deprecated.is_some() && list.as_ref().is_none_or(Vec::is_empty) {
                list.clone_from(deprecated);
            }
        }
        self
    }

    /// What a login gives.
    pub(super) fn grant(&self, name: &str) -> Grant {
        Grant {
            name: name.to_owned(),
            policies: self.token_policies.clone().unwrap_or_default(),
            is_without_default: self.token_no_default_policy,
            ttl: self.token_ttl,
            max_ttl: self.token_max_ttl,
            explicit_max_ttl: self.token_explicit_max_ttl,
            period: self.token_period,
            num_uses: self.token_num_uses,
            bound_cidrs: self.token_bound_cidrs.clone().unwrap_or_default(),
            binds_client: self.token_strictly_bind_ip,
            token_type: self.token_type,
            ..Grant::default()
        }
    }

    pub(super) fn shown(&self) -> Map<String, Value> {
        let seconds = |span: i64| span / NANOSECONDS;
        let mut shown = object(json!({
            "token_bound_cidrs": self.token_bound_cidrs.as_deref().unwrap_or_default(),
            "token_explicit_max_ttl": seconds(self.token_explicit_max_ttl),
            "token_max_ttl": seconds(self.token_max_ttl),
            "token_no_default_policy": self.token_no_default_policy,
            "token_num_uses": self.token_num_uses,
            "token_period": seconds(self.token_period),
            "token_policies": self.token_policies.as_deref().unwrap_or_default(),
            "token_strictly_bind_ip": self.token_strictly_bind_ip,
            "token_ttl": seconds(self.token_ttl),
            "token_type": match self.token_type { 1 => "service", 2 => "batch", _ => "default" },
        }));
        if let Some(policies) = &self.policies {
            shown.insert("policies".to_owned(), json!(policies));
        }
        for (name, span) in [("ttl", self.ttl), ("max_ttl", self.max_ttl)] {
            if span != 0 {
                shown.insert(name.to_owned(), json!(seconds(span)));
            }
        }
        shown
    }
}

fn nanoseconds(fields: Fields<'_>, name: &str) -> Result<i64, VaultError> {
    let seconds = i64::try_from(fields.seconds(name)?).unwrap_or(i64::MAX);
    Ok(seconds.saturating_mul(NANOSECONDS))
}
