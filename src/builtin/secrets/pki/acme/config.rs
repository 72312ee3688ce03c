//! `config/acme`.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::issuers::{Issuer, Named as _};
use super::network::Network;
use super::nonce::Nonces;
use super::role::{self, Role};
use super::{NANOSECONDS, urls};
use crate::logical::{
    Context, Method, Response, Storage, VaultError, bad, data, is_generic_name, object,
};
use crate::stored::{Stored, is_zero};

pub(super) const CONFIG: &str = "config/acme";
const LEVEL: u32 = 7;
const TTL_SECONDS_MAX: u64 = 90 * 86_400;
const VARIABLES: [&str; 2] = ["BAO_DISABLE_PUBLIC_ACME", "VAULT_DISABLE_PUBLIC_ACME"];

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(clippy::enum_variant_names, reason = "they are the API's names")]
pub(super) enum BindingPolicy {
    #[default]
    NotRequired,
    NewAccountRequired,
    AlwaysRequired,
}

#[derive(Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    pub(super) enabled: bool,
    /// Vault and OpenBao store it under this name.
    #[serde(rename = "allowed_issuers=")]
    pub(super) allowed_issuers: Vec<String>,
    pub(super) allowed_roles: Vec<String>,
    pub(super) allow_role_ext_key_usage: bool,
    default_directory_policy: String,
    dns_resolver: String,
    pub(super) eab_policy_name: BindingPolicy,
    /// In nanoseconds. Vault has this and the ranges, and OpenBao has not.
    max_ttl: u64,
    challenge_permitted_ip_ranges: Vec<String>,
    challenge_excluded_ip_ranges: Vec<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enabled: false,
            allowed_issuers: vec!["*".to_owned()],
            allowed_roles: vec!["*".to_owned()],
            allow_role_ext_key_usage: false,
            default_directory_policy: "sign-verbatim".to_owned(),
            dns_resolver: String::new(),
            eab_policy_name: BindingPolicy::NotRequired,
            max_ttl: TTL_SECONDS_MAX * NANOSECONDS,
            challenge_permitted_ip_ranges: Vec::new(),
            challenge_excluded_ip_ranges: Vec::new(),
            other: Map::new(),
        }
    }
}

impl Stored for Config {
    const KIND: &str = CONFIG;
}

/// What a directory without a role in its path issues.
pub(super) enum DefaultPolicy<'a> {
    Nothing,
    AnyName,
    Role(&'a str),
}

impl Config {
    pub(super) async fn read(storage: &dyn Storage) -> Result<Arc<Self>, VaultError> {
        Ok(Self::get_cached(storage, CONFIG).await?.unwrap_or_default())
    }

    pub(super) fn max_ttl_seconds(&self) -> u64 {
        Some(self.max_ttl / NANOSECONDS)
            .filter(|it| 0 < *it)
            .unwrap_or(TTL_SECONDS_MAX)
    }

    pub(super) fn default_policy(&self) -> Result<DefaultPolicy<'_>, VaultError> {
        match &*self.default_directory_policy {
            "forbid" => Ok(DefaultPolicy::Nothing),
            "sign-verbatim" => Ok(DefaultPolicy::AnyName),
            text => match text.strip_prefix("role:") {
                Some(name) => Ok(DefaultPolicy::Role(name)),
                None => bad("default_directory_policy must be forbid, sign-verbatim or role:NAME"),
            },
        }
    }

    pub(super) fn network(&self) -> Result<Network, VaultError> {
        let range = |text: &String| {
            let parsed = text
                .parse()
                .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
            parsed.or_else(|_| bad(format!("{text:?} is not an IP address or a CIDR range")))
        };
        Ok(Network {
            resolver: match self.dns_resolver.parse() {
                Ok(address) => Some(address),
                Err(_) if self.dns_resolver.is_empty() => None,
                Err(_) => {
                    return bad(
                        "dns_resolver must be an IP address and a port, such as 10.0.0.2:53",
                    );
                }
            },
            permitted: self
                .challenge_permitted_ip_ranges
                .iter()
                .map(range)
                .collect::<Result<_, _>>()?,
            excluded: self
                .challenge_excluded_ip_ranges
                .iter()
                .map(range)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Fails if Holdfast would ignore a stored setting, or the server's environment forbids ACME.
    pub(super) fn check_enforceable(&self) -> Result<(), VaultError> {
        if let Some((name, _)) = self.other.iter().find(|(_, value)| !is_zero(value)) {
            return bad(format!(
                "Holdfast cannot enforce the stored field {name:?} of {CONFIG}: write {CONFIG} to drop it"
            ));
        }
        let is_false = |text: &str| ["0", "f", "false"].contains(&&*text.to_lowercase());
        let set = VARIABLES
            .iter()
            .find_map(|name| Some((name, std::env::var(name).ok()?)));
        if let Some((name, _)) = set.filter(|(_, text)| !is_false(text))
            && self.eab_policy_name != BindingPolicy::AlwaysRequired
        {
            return bad(format!(
                "{name} is set, so ACME needs eab_policy=always-required"
            ));
        }
        self.network().and(self.default_policy()).map(drop)
    }

    fn update(&mut self, cx: &Context) -> Result<(), VaultError> {
        let fields = cx.fields();
        for (name, flag) in [
            ("enabled", &mut self.enabled),
            (
                "allow_role_ext_key_usage",
                &mut self.allow_role_ext_key_usage,
            ),
        ] {
            *flag = fields.boolean(name)?.unwrap_or(*flag);
        }
        for (name, list) in [
            ("allowed_issuers", &mut self.allowed_issuers),
            ("allowed_roles", &mut self.allowed_roles),
        ] {
            match fields.comma_texts(name)? {
                Some(items) if items.is_empty() => {
                    return bad(format!("{name} must be * or have names"));
                }
                Some(items) => *list = items,
                None => {}
            }
        }
        for (name, text) in [
            (
                "default_directory_policy",
                &mut self.default_directory_policy,
            ),
            ("dns_resolver", &mut self.dns_resolver),
        ] {
            if fields.has(name) {
                *text = fields.text(name)?;
            }
        }
        for (name, ranges) in [
            (
                "challenge_permitted_ip_ranges",
                &mut self.challenge_permitted_ip_ranges,
            ),
            (
                "challenge_excluded_ip_ranges",
                &mut self.challenge_excluded_ip_ranges,
            ),
        ] {
            if let Some(items) = fields.comma_texts(name)? {
                *ranges = items;
            }
        }
        if fields.has("eab_policy") {
            let name = fields.text("eab_policy")?.trim().to_lowercase();
            self.eab_policy_name = serde_json::from_value(name.into()).or_else(|_| {
                bad("eab_policy must be not-required, new-account-required or always-required")
            })?;
        }
        if fields.has_duration("max_ttl") {
            self.max_ttl = fields.seconds("max_ttl")?.saturating_mul(NANOSECONDS);
        }
        Ok(())
    }

    async fn check(&self, storage: &dyn Storage) -> Result<(), VaultError> {
        self.check_enforceable()?;
        urls::cluster_path(storage).await?;
        let mut roles = Vec::from_iter(restricting(&self.allowed_roles).iter().map(String::as_str));
        if let DefaultPolicy::Role(name) = self.default_policy()? {
            if !roles.is_empty() && !roles.contains(&name) {
                return bad(format!(
                    "allowed_roles lacks {name:?}, the role of default_directory_policy"
                ));
            }
            roles.push(name);
        }
        for name in roles {
            usable_role(storage, name).await?;
        }
        for name in restricting(&self.allowed_issuers) {
            if Issuer::find(storage, name).await?.is_none() {
                return bad(format!(
                    "allowed_issuers has {name:?}, which is not an issuer"
                ));
            }
        }
        Ok(())
    }

    /// What the operator may not have meant.
    fn warning(&self) -> Option<String> {
        let is_open = self.enabled
            && self.eab_policy_name == BindingPolicy::NotRequired
            && matches!(self.default_policy(), Ok(DefaultPolicy::AnyName));
        let text = "acme/directory issues certificates for any name that a client without credentials \
                    can validate: set default_directory_policy or eab_policy to restrict it";
        is_open.then(|| text.to_owned())
    }
}

/// The names in a list, or none if it is `*`.
fn restricting(list: &[String]) -> &[String] {
    if list == ["*"] { &[] } else { list }
}

pub(super) async fn usable_role(
    storage: &dyn Storage,
    name: &str,
) -> Result<Arc<Role>, VaultError> {
    let role = match is_generic_name(name) {
        true => Role::get_cached(storage, &role::path(name)).await?,
        false => None,
    };
    match role {
        None => bad(format!("the role {name:.256} does not exist")),
        Some(role) if role.flag("no_store") => {
            bad(format!("ACME cannot use {name}, a role with no_store"))
        }
        Some(role) => role.check_enforceable().map(|()| role),
    }
}

pub(super) async fn configure(cx: Context) -> Result<Response, VaultError> {
    let storage = cx.storage();
    let mut config = Config::get_for_update(storage, CONFIG)
        .await?
        .unwrap_or_default();
    let mut warnings = Vec::new();
    if cx.method() == Method::Update {
        config.update(&cx)?;
        let dropped = std::mem::take(&mut config.other)
            .into_iter()
            .filter(|it| !is_zero(&it.1));
        warnings.extend(dropped.map(|(name, _)| format!("the stored field {name:?} is dropped")));
        // Nothing may keep an operator from turning it off.
        if config.enabled {
            storage.require_level(LEVEL, "ACME")?;
            config.check(storage).await?;
            Nonces::of(storage).await?;
        }
        config.network().and(config.default_policy())?;
        config.put(storage, CONFIG);
        warnings.extend(config.warning());
    }
    let shown = json!({
        "enabled": config.enabled,
        "allowed_issuers": config.allowed_issuers,
        "allowed_roles": config.allowed_roles,
        "allow_role_ext_key_usage": config.allow_role_ext_key_usage,
        "default_directory_policy": config.default_directory_policy,
        "dns_resolver": config.dns_resolver,
        "eab_policy": config.eab_policy_name,
        "max_ttl": config.max_ttl_seconds(),
        "challenge_permitted_ip_ranges": config.challenge_permitted_ip_ranges,
        "challenge_excluded_ip_ranges": config.challenge_excluded_ip_ranges,
    });
    Ok(Response {
        warnings,
        ..data(object(shown))
    })
}

/// Why an enabled configuration that another server has stored serves nothing.
pub(crate) async fn report(storage: &dyn Storage) -> Result<Option<(String, String)>, VaultError> {
    let config = Config::read(storage).await?;
    let refusal = config.check_enforceable().err().filter(|_| config.enabled);
    Ok(refusal.map(|it| (CONFIG.to_owned(), it.to_string())))
}
