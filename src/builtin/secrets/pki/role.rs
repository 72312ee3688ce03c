//! Roles: which certificates a client may get. One table describes their fields.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::usages::{self, oid, policy};
use super::{NANOSECONDS, key_kind, names};
use crate::crypto::{KeyKind, from_base64, to_base64};
use crate::logical::{Context, Fields, Method, Response, VaultError, bad, data};
use crate::stored::{Stored, is_zero, parse_time};

#[derive(Clone, Copy)]
enum Kind {
    Flag(bool),
    Text(&'static str),
    List(&'static [&'static str]),
    Number,
    /// Stored in nanoseconds.
    Seconds(u64),
}
use Kind::{Flag, List, Number, Seconds, Text};

pub(super) const KEY_USAGES: &[&str] = &["DigitalSignature", "KeyAgreement", "KeyEncipherment"];
const NETWORKS: &str = "allowed_ip_sans_cidr";

/// Each field with its default.
const FIELDS: &[(&str, Kind)] = &[
    ("ttl", Seconds(0)),
    ("max_ttl", Seconds(0)),
    ("not_before_duration", Seconds(30)),
    ("not_before", Text("")),
    ("not_before_bound", Text("permit")),
    ("not_after", Text("")),
    ("not_after_bound", Text("permit")),
    ("issuer_ref", Text("default")),
    ("allow_localhost", Flag(true)),
    ("allowed_domains", List(&[])),
    ("allowed_domains_template", Flag(false)),
    ("allow_globs_in_identity_templates", Flag(false)),
    ("allow_bare_domains", Flag(false)),
    ("allow_subdomains", Flag(false)),
    ("allow_glob_domains", Flag(false)),
    ("allow_wildcard_certificates", Flag(true)),
    ("allow_any_name", Flag(false)),
    ("enforce_hostnames", Flag(true)),
    ("allow_ip_sans", Flag(true)),
    ("allowed_uri_sans", List(&[])),
    ("allowed_uri_sans_template", Flag(false)),
    ("allowed_other_sans", List(&[])),
    ("allowed_serial_numbers", List(&[])),
    ("allowed_user_ids", List(&[])),
    ("require_cn", Flag(true)),
    ("cn_validations", List(&["email", "hostname"])),
    ("use_csr_common_name", Flag(true)),
    ("use_csr_sans", Flag(true)),
    ("server_flag", Flag(true)),
    ("client_flag", Flag(true)),
    ("code_signing_flag", Flag(false)),
    ("email_protection_flag", Flag(false)),
    ("key_type", Text("rsa")),
    ("key_bits", Number),
    ("signature_bits", Number),
    ("use_pss", Flag(false)),
    ("key_usage", List(KEY_USAGES)),
    ("ext_key_usage", List(&[])),
    ("ext_key_usage_oids", List(&[])),
    ("policy_identifiers", List(&[])),
    ("basic_constraints_valid_for_non_ca", Flag(false)),
    ("ou", List(&[])),
    ("organization", List(&[])),
    ("country", List(&[])),
    ("locality", List(&[])),
    ("province", List(&[])),
    ("street_address", List(&[])),
    ("postal_code", List(&[])),
    ("generate_lease", Flag(false)),
    ("no_store", Flag(false)),
];

fn stored_name(name: &str) -> &str {
    match name {
        "ttl" => "ttl_duration",
        "max_ttl" => "max_ttl_duration",
        "allowed_domains" => "allowed_domains_list",
        "key_usage" => "key_usage_list",
        "ext_key_usage" => "extended_key_usage_list",
        "ou" => "ou_list",
        "organization" => "organization_list",
        "issuer_ref" => "issuer",
        _ => name,
    }
}

/// The stored fields. The methods take the API's names.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Role(Map<String, Value>);

impl Stored for Role {
    const KIND: &str = "a PKI role";
}

pub(super) fn path(name: &str) -> String {
    format!("role/{name}")
}

impl Role {
    /// The defaults, changed by the fields in `body`.
    pub(super) fn of(body: &Map<String, Value>) -> Result<Self, VaultError> {
        let (fields, mut role) = (Fields::of(Some(body)), Self::default());
        for (name, kind) in FIELDS {
            let value = match *kind {
                Flag(default) => json!(fields.boolean(name)?.unwrap_or(default)),
                Text(default) if !fields.has(name) => json!(default),
                Text(_) => json!(fields.text(name)?),
                List(default) => fields
                    .items(name)?
                    .map_or_else(|| json!(default), Value::from),
                Number => json!(fields.count(name)?),
                Seconds(default) if !fields.has_duration(name) => json!(default * NANOSECONDS),
                Seconds(_) => json!(fields.seconds(name)?.saturating_mul(NANOSECONDS)),
            };
            role.set(name, value);
        }
        // Policies with qualifiers come as JSON in a string.
        let policies = body.get("policy_identifiers").and_then(Value::as_str);
        if let Some(Ok(Value::Array(policies))) = policies.map(serde_json::from_str) {
            role.set(
                "policy_identifiers",
                policies.iter().map(Value::to_string).collect(),
            );
        }
        let networks = fields.items(NETWORKS)?.unwrap_or_default();
        let networks = networks.iter().map(|text| match text.parse::<IpNet>() {
            Ok(network) => {
                Ok(json!({"IP": network.network(), "Mask": to_base64(octets(network.netmask()))}))
            }
            Err(_) => bad(format!("invalid network {text:?} in {NETWORKS}")),
        });
        role.set(NETWORKS, networks.collect::<Result<_, _>>()?);
        Ok(role)
    }

    pub(super) fn set(&mut self, name: &str, value: Value) {
        self.0.insert(stored_name(name).to_owned(), value);
    }

    pub(super) fn value(&self, name: &str) -> &Value {
        self.0.get(stored_name(name)).unwrap_or(&Value::Null)
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        // Roles from before these two fields behaved as if they were set.
        let was_implied = ["allow_wildcard_certificates", "generate_lease"].contains(&name);
        self.value(name).as_bool().unwrap_or(was_implied)
    }

    pub(super) fn text(&self, name: &str) -> &str {
        self.value(name).as_str().unwrap_or_default()
    }

    pub(super) fn number(&self, name: &str) -> u64 {
        self.value(name).as_u64().unwrap_or(0)
    }

    pub(super) fn seconds(&self, name: &str) -> u64 {
        self.number(name) / NANOSECONDS
    }

    pub(super) fn list(&self, name: &str) -> Vec<&str> {
        let items = self.value(name).as_array().into_iter().flatten();
        items.filter_map(Value::as_str).collect()
    }

    /// An unreadable network is `None`, and matches nothing.
    pub(super) fn networks(&self) -> Vec<Option<IpNet>> {
        let network = |stored: &Value| {
            let mask = from_base64(stored["Mask"].as_str()?, "").ok()?;
            let length: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
            IpNet::new(
                stored["IP"].as_str()?.parse().ok()?,
                length.try_into().ok()?,
            )
            .ok()
        };
        self.value(NETWORKS)
            .as_array()
            .into_iter()
            .flatten()
            .map(network)
            .collect()
    }

    /// Fails if another server has stored a field that Holdfast would ignore.
    pub(super) fn check_enforceable(&self) -> Result<(), VaultError> {
        const HARMLESS: [&str; 4] = [
            NETWORKS,
            "name",
            "no_store_metadata",
            "allow_token_displayname",
        ];
        for (name, value) in self.0.iter().filter(|(_, value)| !is_zero(value)) {
            let is_known = FIELDS.iter().any(|(known, _)| stored_name(known) == name);
            if !(is_known || HARMLESS.contains(&name.as_str()) || value == "json-csr") {
                return bad(format!(
                    "Holdfast cannot enforce the role's stored field {name:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks the fields, and fills in those that follow from others.
    fn complete(&mut self) -> Result<(), VaultError> {
        if (1..self.seconds("ttl")).contains(&self.seconds("max_ttl")) {
            return bad("\"ttl\" value must be less than \"max_ttl\" value");
        }
        if self.text("key_type") != "any" {
            let (bits, hash_bits) = match key_kind(self.text("key_type"), self.number("key_bits"))?
            {
                KeyKind::Rsa(bits) => match self.number("signature_bits") {
                    0 => (bits, 256),
                    hash_bits @ (256 | 384 | 512) => (bits, hash_bits),
                    other => return bad(format!("unsupported hash signature algorithm: {other}")),
                },
                KeyKind::Ec(curve) => (curve.bits(), self.number("signature_bits")),
                KeyKind::Ed25519 => (0, 0),
            };
            self.set("key_bits", bits.into());
            self.set("signature_bits", hash_bits.into());
        }
        self.list("ext_key_usage_oids")
            .into_iter()
            .try_for_each(|it| oid(it).map(drop))?;
        self.list("policy_identifiers")
            .into_iter()
            .try_for_each(|it| policy(it).map(drop))?;
        if self.list("allowed_other_sans") != ["*"] {
            self.list("allowed_other_sans")
                .into_iter()
                .try_for_each(|it| names::other_name(it).map(drop))?;
        }
        let after = self.text("not_after_bound");
        if !["permit", "forbid", "ttl-limited"].contains(&after) && parse_time(after).is_none() {
            return bad("not_after_bound must be permit, ttl-limited, forbid or a time");
        } else if !["permit", "forbid", "duration"].contains(&self.text("not_before_bound")) {
            return bad("not_before_bound must be permit, duration or forbid");
        }
        let checks = self.list("cn_validations").join(",").to_lowercase();
        let checks = if checks.is_empty() {
            "email,hostname"
        } else {
            &checks
        };
        if ![
            "disabled",
            "email",
            "hostname",
            "email,hostname",
            "hostname,email",
        ]
        .contains(&checks)
        {
            let text = "cn_validations must be disabled, or email, hostname or both";
            return Err(VaultError::Internal(text.to_owned()));
        }
        self.set("cn_validations", checks.split(',').collect());
        if self.text("issuer_ref").is_empty() {
            self.set("issuer_ref", "default".into());
        }
        self.set(
            "generate_lease",
            (self.flag("generate_lease") && !self.flag("no_store")).into(),
        );
        Ok(())
    }

    fn shown(&self) -> Map<String, Value> {
        let value = |name, kind| match kind {
            Flag(_) => json!(self.flag(name)),
            Text(default) if self.text(name).is_empty() => json!(default),
            Text(_) => json!(self.text(name)),
            List(_) => json!(self.list(name)),
            Number => json!(self.number(name)),
            Seconds(_) => json!(self.seconds(name)),
        };
        let fields = FIELDS
            .iter()
            .map(|&(name, kind)| (name.to_owned(), value(name, kind)));
        let mut shown = Map::from_iter(fields);
        let networks = self
            .networks()
            .into_iter()
            .map(|it| it.map(|it| it.to_string()));
        shown.insert(NETWORKS.to_owned(), networks.collect());
        shown.insert("allow_token_displayname".to_owned(), false.into());
        shown
    }
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    let role = Role::get(cx.storage(), &path(cx.param("name"))).await?;
    Ok(data(role.ok_or(VaultError::NotFound)?.shown()))
}

/// A write replaces the role, and a patch changes it.
pub(super) async fn write(cx: Context) -> Result<Response, VaultError> {
    let (path, mut body) = (path(cx.param("name")), Map::new());
    let mut kept = Role::default();
    if cx.method() == Method::Patch {
        let present = Role::get_for_update(cx.storage(), &path).await?;
        kept = present.map_or_else(|| bad("Unable to fetch role entry to patch"), Ok)?;
        body = kept.shown();
    }
    body.extend(cx.body().cloned().unwrap_or_default());
    let mut role = Role::of(&body)?;
    role.complete()?;
    kept.0.append(&mut role.0);
    kept.put(cx.storage(), &path);
    Ok(Response {
        warnings: usages::warnings(&kept),
        ..data(kept.shown())
    })
}
