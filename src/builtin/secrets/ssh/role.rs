//! Roles: which certificates a client may get.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::logical::fields::seconds_of;
use crate::logical::{
    Context, Fields, GoDuration, Name, Response, VaultError, bad, data, is_generic_name, object,
};
use crate::stored::{Stored, decode, is_zero};

pub(super) const ROLES: &str = "roles/";
pub(super) const NO_OTP: &str =
    "Holdfast does not support one-time passwords (key_type=otp), only certificates (key_type=ca)";
pub(super) const NO_SHA_1: &str =
    "Holdfast does not sign with SHA-1, so it uses rsa-sha2-256 for algorithm_signer=ssh-rsa";
const NANOSECONDS: u64 = 1_000_000_000;
const BACKDATING_SECONDS: u64 = 30;
/// Stored fields that mean nothing to a CA.
const HARMLESS: [&str; 4] = ["port", "cidr_list", "exclude_cidr_list", "key_bits"];

/// Unlike most names, a role's may contain `@`.
pub(super) const NAME: Name = Name {
    canonical: |name| {
        let is_valid = is_generic_name(&name.replace('@', "-"));
        is_valid.then(|| name.to_owned())
    },
    ..Name::VERBATIM
};

/// The lists are text with commas, and `ttl` and `max_ttl` are Go's durations.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Role {
    key_type: String,
    pub(super) issuer_ref: String,
    pub(super) allow_user_certificates: bool,
    pub(super) allow_host_certificates: bool,
    pub(super) default_user: String,
    pub(super) default_user_template: bool,
    pub(super) allowed_users: String,
    pub(super) allowed_users_template: bool,
    pub(super) allowed_domains: String,
    pub(super) allowed_domains_template: bool,
    pub(super) allow_bare_domains: bool,
    pub(super) allow_subdomains: bool,
    pub(super) allow_empty_principals: bool,
    pub(super) allow_commas_in_identity_templates: bool,
    pub(super) allow_wildcards_in_identity_templates: bool,
    pub(super) allow_user_key_ids: bool,
    pub(super) key_id_format: String,
    pub(super) allowed_critical_options: String,
    pub(super) default_critical_options: BTreeMap<String, String>,
    pub(super) allowed_extensions: String,
    pub(super) default_extensions: BTreeMap<String, String>,
    pub(super) default_extensions_template: bool,
    pub(super) algorithm_signer: String,
    pub(super) record_certificates: bool,
    ttl: String,
    max_ttl: String,
    not_before_duration: u64,
    allowed_user_key_types_lengths: BTreeMap<String, Option<Vec<u64>>>,
    /// What roles before version 1 had in its place.
    #[serde(skip_serializing)]
    allowed_user_key_lengths: BTreeMap<String, u64>,
    role_version: u8,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Stored for Role {
    const KIND: &str = "an SSH role";
}

pub(super) fn path(name: &str) -> String {
    format!("{ROLES}{name}")
}

impl Role {
    fn of(cx: &Context) -> Result<Self, VaultError> {
        let fields = cx.fields();
        let flag = |name| fields.boolean(name).map(Option::unwrap_or_default);
        let text_or = |name, default: &str| {
            let text = fields.text(name)?;
            Ok::<_, VaultError>(if text.is_empty() {
                default.to_owned()
            } else {
                text
            })
        };
        let duration = |name| {
            let seconds = fields.seconds(name)?.try_into().unwrap_or(i64::MAX);
            Ok::<_, VaultError>(GoDuration::from_seconds(seconds).to_string())
        };
        let backdating = match fields.has_duration("not_before_duration") {
            true => fields.seconds("not_before_duration")?,
            false => BACKDATING_SECONDS,
        };
        Ok(Self {
            key_type: fields.text("key_type")?.to_lowercase(),
            issuer_ref: text_or("issuer_ref", "default")?,
            allow_user_certificates: flag("allow_user_certificates")?,
            allow_host_certificates: flag("allow_host_certificates")?,
            default_user: fields.text("default_user")?,
            default_user_template: flag("default_user_template")?,
            allowed_users: fields.text("allowed_users")?,
            allowed_users_template: flag("allowed_users_template")?,
            allowed_domains: fields.text("allowed_domains")?,
            allowed_domains_template: flag("allowed_domains_template")?,
            allow_bare_domains: flag("allow_bare_domains")?,
            allow_subdomains: flag("allow_subdomains")?,
            allow_empty_principals: flag("allow_empty_principals")?,
            allow_commas_in_identity_templates: flag("allow_commas_in_identity_templates")?,
            allow_wildcards_in_identity_templates: flag("allow_wildcards_in_identity_templates")?,
            allow_user_key_ids: flag("allow_user_key_ids")?,
            key_id_format: fields.text("key_id_format")?,
            allowed_critical_options: fields.text("allowed_critical_options")?,
            default_critical_options: options(cx, "default_critical_options")?,
            allowed_extensions: fields.text("allowed_extensions")?,
            default_extensions: options(cx, "default_extensions")?,
            default_extensions_template: flag("default_extensions_template")?,
            algorithm_signer: text_or("algorithm_signer", "default")?,
            record_certificates: flag("record_certificates")?,
            ttl: duration("ttl")?,
            max_ttl: duration("max_ttl")?,
            not_before_duration: backdating.saturating_mul(NANOSECONDS),
            allowed_user_key_types_lengths: key_lengths(cx)?,
            role_version: 4,
            ..Self::default()
        })
    }

    fn check(&self) -> Result<(), VaultError> {
        const ALGORITHMS: [&str; 4] = ["default", "ssh-rsa", "rsa-sha2-256", "rsa-sha2-512"];
        self.check_enforceable()?;
        let (ttl, max_ttl) = self.ttls()?;
        if !self.allow_user_certificates && !self.allow_host_certificates {
            bad(
                "Either 'allow_user_certificates' or 'allow_host_certificates' must be set to 'true'",
            )
        } else if (1..ttl).contains(&max_ttl) {
            bad("\"ttl\" value must be less than \"max_ttl\" when both are specified")
        } else if !ALGORITHMS.contains(&&*self.algorithm_signer) {
            bad("algorithm_signer must be default, rsa-sha2-256 or rsa-sha2-512")
        } else {
            Ok(())
        }
    }

    /// Fails unless it is a CA's role, and has no stored field that Holdfast would ignore.
    pub(super) fn check_enforceable(&self) -> Result<(), VaultError> {
        let mut unknown = (self.other.iter())
            .filter(|(name, value)| !is_zero(value) && !HARMLESS.contains(&name.as_str()));
        match (&*self.key_type, unknown.next()) {
            ("ca", None) => Ok(()),
            ("ca", Some((name, _))) => bad(format!(
                "Holdfast cannot enforce the role's stored field {name:?}"
            )),
            ("otp", _) => bad(NO_OTP),
            _ => bad("key_type must be ca"),
        }
    }

    /// `ttl` and `max_ttl` in seconds. 0 leaves one to the mount.
    pub(super) fn ttls(&self) -> Result<(u64, u64), VaultError> {
        let [ttl, max_ttl] = [&self.ttl, &self.max_ttl].map(|it| seconds_of(&json!(it)));
        (ttl.zip(max_ttl)).map_or_else(|| bad("the role has an invalid ttl or max_ttl"), Ok)
    }

    pub(super) fn backdating_seconds(&self) -> u64 {
        match self.role_version {
            ..3 => BACKDATING_SECONDS,
            _ => self.not_before_duration / NANOSECONDS,
        }
    }

    /// The allowed sizes for each name of a key type. If it is empty, every key is allowed.
    pub(super) fn key_lengths(&self) -> BTreeMap<&str, &[u64]> {
        let lengths = self.allowed_user_key_types_lengths.iter();
        let older = self.allowed_user_key_lengths.iter();
        match self.allowed_user_key_types_lengths.is_empty() {
            true => older
                .map(|(name, it)| (&**name, std::slice::from_ref(it)))
                .collect(),
            false => lengths
                .map(|(name, it)| (&**name, it.as_deref().unwrap_or_default()))
                .collect(),
        }
    }

    fn shown(&self) -> Result<Map<String, Value>, VaultError> {
        let (mut shown, (ttl, max_ttl)) = (object(json!(self)), self.ttls()?);
        let internal = ["role_version", "allowed_user_key_types_lengths"];
        if self.key_type != "ca" {
            let known = ["key_type", "default_user", "allowed_users"];
            shown.retain(|name, _| known.contains(&&**name) || HARMLESS[..3].contains(&&**name));
            return Ok(shown);
        }
        shown.retain(|name, _| !self.other.contains_key(name) && !internal.contains(&&**name));
        shown.extend(object(json!({
            "ttl": ttl,
            "max_ttl": max_ttl,
            "not_before_duration": self.backdating_seconds(),
            "allowed_user_key_lengths": self.key_lengths(),
            "issuer_ref": Some(&*self.issuer_ref).filter(|it| !it.is_empty()).unwrap_or("default"),
        })));
        Ok(shown)
    }
}

/// Critical options or extensions: an object, or `name=value` from a command line.
pub(super) fn options(cx: &Context, name: &str) -> Result<BTreeMap<String, String>, VaultError> {
    let Some(Value::Object(given)) = cx.body().and_then(|body| body.get(name)) else {
        return cx.fields().pairs(name).map(Option::unwrap_or_default);
    };
    let text = |(key, value): (&String, &Value)| match value {
        Value::String(text) => Ok((key.clone(), text.clone())),
        Value::Bool(_) | Value::Number(_) => Ok((key.clone(), value.to_string())),
        _ => bad(format!("the values of {name} must be strings")),
    };
    given.iter().map(text).collect()
}

fn key_lengths(cx: &Context) -> Result<BTreeMap<String, Option<Vec<u64>>>, VaultError> {
    const NAME: &str = "allowed_user_key_lengths";
    let given = match cx.body().and_then(|body| body.get(NAME)) {
        Some(Value::Object(given)) => given.clone(),
        _ => object(json!(cx.fields().pairs(NAME)?.unwrap_or_default())),
    };
    let lengths = |key_type: &String| {
        let items = Fields::of(Some(&given))
            .items(key_type)?
            .unwrap_or_default();
        match items.iter().map(|it| it.parse().ok()).collect() {
            None => bad(format!("the values of {NAME} must be numbers of bits")),
            lengths => Ok((key_type.clone(), lengths)),
        }
    };
    given.keys().map(lengths).collect()
}

pub(super) async fn write(cx: Context) -> Result<Response, VaultError> {
    let (role, path) = (Role::of(&cx)?, path(cx.param("role")));
    role.check()?;
    let mut warnings =
        Vec::from_iter((role.algorithm_signer == "ssh-rsa").then(|| NO_SHA_1.to_owned()));
    let previous = Role::get(cx.storage(), &path).await.ok().flatten();
    if previous.is_some_and(|it| it.record_certificates) && !cx.fields().has("record_certificates")
    {
        let text = "a write replaces the whole role, so it no longer has record_certificates";
        warnings.push(text.to_owned());
    }
    role.put(cx.storage(), &path);
    Ok(Response {
        warnings,
        ..Response::default()
    })
}

pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    let role = Role::get(cx.storage(), &path(cx.param("role"))).await?;
    role.ok_or(VaultError::NotFound)?.shown().map(data)
}

pub(super) async fn list(cx: Context) -> Result<Response, VaultError> {
    let describe = |json: &[u8]| {
        let mut shown = decode::<Role>(json)?.shown()?;
        shown.retain(|name, _| ["key_type", "issuer_ref"].contains(&&**name));
        Ok(shown)
    };
    cx.list_with_info(ROLES, describe).await
}
