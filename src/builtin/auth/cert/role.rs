//! `certs/NAME`: a trusted certificate, the clients that it admits, and what they get.

use holdfast_tls::legacy;
use serde::{Deserialize, Serialize};
use serde_json::json;
use x509_parser::prelude::GeneralName;

use super::chain::{Client, allows_client_auth};
use crate::auth::roles;
use crate::auth::token_fields::{Deprecated, TokenFields, schema};
use crate::crypto::from_pem;
use crate::logical::{Context, Response, Route, Schema, VaultError, bad, data, glob};
use crate::stored::{Stored, is_zero};

pub(super) const FOLDER: &str = "cert/";

type Patterns = Option<Vec<String>>;

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Role {
    name: String,
    certificate: String,
    pub(super) display_name: String,
    allowed_names: Patterns,
    allowed_common_names: Patterns,
    #[serde(rename = "AllowedDNSSANs")]
    allowed_dns_sans: Patterns,
    #[serde(rename = "AllowedEmailSANs")]
    allowed_email_sans: Patterns,
    #[serde(rename = "AllowedURISANs")]
    allowed_uri_sans: Patterns,
    allowed_organizational_units: Patterns,
    required_extensions: Patterns,
    pub(super) allowed_metadata_extensions: Patterns,
    ocsp_ca_certificates: String,
    ocsp_enabled: bool,
    ocsp_servers_override: Patterns,
    ocsp_fail_open: bool,
    ocsp_query_all_servers: bool,
    #[serde(flatten)]
    pub(super) token: TokenFields,
}

impl Stored for Role {
    const KIND: &str = "certificate role";
    const DEPRECATED: Deprecated = &[
        ("policies", "Policies"),
        ("ttl", "TTL"),
        ("max_ttl", "MaxTTL"),
        ("period", "Period"),
        ("bound_cidrs", "BoundCIDRs"),
    ];
}

impl Role {
    /// In DER; empty if the field does not parse.
    pub(super) fn trusted(&self) -> Vec<Vec<u8>> {
        let blocks = from_pem(&self.certificate).unwrap_or_default().into_iter();
        let blocks = blocks
            .filter(|(label, der)| label.ends_with("CERTIFICATE") && legacy::parse(der).is_ok());
        blocks.map(|(_, der)| der.to_vec()).collect()
    }

    pub(super) fn trusts_an_authority(&self) -> bool {
        self.trusted()
            .first()
            .is_some_and(|der| legacy::parse(der).is_ok_and(|it| it.is_ca()))
    }

    /// Whether the client's certificate has the names and extensions that the role requires.
    pub(super) fn admits(&self, client: &Client<'_>) -> bool {
        let common = vec![client.common_name()];
        let dns = client.alternative_names(|it| {
            if let GeneralName::DNSName(name) = it {
                Some(name)
            } else {
                None
            }
        });
        let email = client.alternative_names(|it| {
            if let GeneralName::RFC822Name(name) = it {
                Some(name)
            } else {
                None
            }
        });
        let uris = client.alternative_names(|it| {
            if let GeneralName::URI(name) = it {
                Some(name)
            } else {
                None
            }
        });
        let rules = [
            (&self.allowed_names, [&common[..], &dns, &email].concat()),
            (&self.allowed_common_names, common),
            (&self.allowed_dns_sans, dns),
            (&self.allowed_email_sans, email),
            (&self.allowed_uri_sans, uris),
            (
                &self.allowed_organizational_units,
                client.organizational_units(),
            ),
        ];
        let has_extension = |rule: &String| {
            let parts = rule.split_once(':');
            parts.is_some_and(|(oid, pattern)| {
                client
                    .extension_text(oid)
                    .is_some_and(|text| glob::matches(pattern, &text))
            })
        };
        rules.iter().all(|(patterns, names)| {
            let patterns = patterns.as_deref().unwrap_or_default();
            patterns.is_empty()
                || patterns
                    .iter()
                    .any(|pattern| names.iter().any(|name| glob::matches(pattern, name)))
        }) && self.required_extensions.iter().flatten().all(has_extension)
    }

    pub(super) fn check_supported(&self) -> Result<(), VaultError> {
        if self.ocsp_enabled {
            return bad("Holdfast does not support ocsp_enabled for certificate logins; use a CRL");
        }
        let restricts = |name: &str| name.starts_with("Allowed") || name.starts_with("Required");
        match self
            .token
            .other
            .iter()
            .find(|(name, value)| restricts(name) && !is_zero(value))
        {
            Some((name, _)) => bad(format!("Holdfast cannot enforce the stored field {name:?}")),
            None => Ok(()),
        }
    }

    fn lists(&mut self) -> [(&'static str, &mut Patterns); 9] {
        [
            ("allowed_names", &mut self.allowed_names),
            ("allowed_common_names", &mut self.allowed_common_names),
            ("allowed_dns_sans", &mut self.allowed_dns_sans),
            ("allowed_email_sans", &mut self.allowed_email_sans),
            ("allowed_uri_sans", &mut self.allowed_uri_sans),
            (
                "allowed_organizational_units",
                &mut self.allowed_organizational_units,
            ),
            ("required_extensions", &mut self.required_extensions),
            (
                "allowed_metadata_extensions",
                &mut self.allowed_metadata_extensions,
            ),
            ("ocsp_servers_override", &mut self.ocsp_servers_override),
        ]
    }

    fn texts(&mut self) -> [(&'static str, &mut String); 3] {
        [
            ("certificate", &mut self.certificate),
            ("display_name", &mut self.display_name),
            ("ocsp_ca_certificates", &mut self.ocsp_ca_certificates),
        ]
    }

    fn flags(&mut self) -> [(&'static str, &mut bool); 3] {
        [
            ("ocsp_enabled", &mut self.ocsp_enabled),
            ("ocsp_fail_open", &mut self.ocsp_fail_open),
            ("ocsp_query_all_servers", &mut self.ocsp_query_all_servers),
        ]
    }
}

pub(super) fn key(name: &str) -> String {
    format!("{FOLDER}{}", name.to_lowercase())
}

pub(super) fn routes() -> [Route<Context>; 2] {
    [
        Route::new("certs")
            .list("cert-list-certificates", "List the roles.")
            .run(async |cx: Context| cx.list_stored(FOLDER).await),
        Route::new("certs/{name}")
            .name(roles::NAME)
            .read("cert-read-certificate", "Read a role.")
            .returns(Schema::OBJECT)
            .run(read)
            .write(
                "cert-write-certificate",
                "Create a role, or change the given fields.",
            )
            .takes(ROLE_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(write)
            .delete("cert-delete-certificate", "Delete a role.")
            .run(async |cx: Context| {
                cx.storage().delete(&key(cx.param("name")));
                Ok(())
            }),
    ]
}

async fn read(cx: Context) -> Result<Response, VaultError> {
    let role = Role::get(cx.storage(), &key(cx.param("name"))).await?;
    let mut role = role.ok_or(VaultError::NotFound)?;
    let mut shown = role.token.shown(Role::DEPRECATED);
    shown.extend(
        role.lists()
            .map(|(name, value)| (name.to_owned(), json!(value))),
    );
    shown.extend(
        role.texts()
            .map(|(name, value)| (name.to_owned(), json!(value))),
    );
    shown.extend(
        role.flags()
            .map(|(name, value)| (name.to_owned(), json!(value))),
    );
    Ok(data(shown))
}

async fn write(cx: Context) -> Result<Response, VaultError> {
    let (name, fields, mut body) = (cx.param("name"), cx.fields(), roles::body(&cx));
    let mut role = Role::get_for_update(cx.storage(), &key(name))
        .await?
        .unwrap_or_default();
    if let Some(lease) = body.remove("lease") {
        body.entry("ttl").or_insert(lease);
    }
    role.token.update(&body, Role::DEPRECATED)?;
    for (name, list) in role.lists() {
        *list = fields.items(name)?.or(list.take());
    }
    for (name, text) in role
        .texts()
        .into_iter()
        .filter(|(name, _)| fields.has(name))
    {
        *text = fields.text(name)?;
    }
    for (name, flag) in role.flags() {
        *flag = fields.boolean(name)?.unwrap_or(*flag);
    }
    name.clone_into(&mut role.name);
    if role.display_name.is_empty() {
        name.clone_into(&mut role.display_name);
    }
    if role
        .required_extensions
        .iter()
        .flatten()
        .any(|rule| !rule.contains(':') || rule.starts_with("hex:"))
    {
        return bad("each of required_extensions must have the form OID:PATTERN");
    }
    let trusted = role.trusted();
    match trusted.first().and_then(|der| legacy::parse(der).ok()) {
        None => return bad("failed to parse certificate"),
        Some(first) if !first.is_ca() && !allows_client_auth(&first) => {
            return bad(
                "nonCA certificates should have TLS client authentication set as an extended key usage",
            );
        }
        Some(_) => role.check_supported()?,
    }
    role.put(cx.storage(), &key(name));
    Ok(role.token.written(cx.leases()))
}

const ROLE_REQUEST: Schema = schema!(
    request "CertRoleRequest",
    "certificate                   string    In PEM: CA certificates, or one client's own.
     display_name                  string    For the token. Default: the role's name.
     allowed_common_names          [string]  Patterns with *. One must match, as in the next five.
     allowed_dns_sans              [string]  For the host names.
     allowed_email_sans            [string]  For the mailboxes.
     allowed_uri_sans              [string]  For the URIs.
     allowed_organizational_units  [string]  For the subject's OU.
     required_extensions           [string]  Each as OID:PATTERN.
     allowed_metadata_extensions   [string]  The OIDs to copy into the token's metadata.
     allowed_names                 [string]  For the common name, host names and mailboxes together.
     allowed_organizations         [string]  Unsupported: use allowed_organizational_units.
     lease                         duration  The oldest name of token_ttl.
     ocsp_enabled                  boolean   Unsupported: use a CRL.
     ocsp_ca_certificates          string    Ignored: logins do not use OCSP.
     ocsp_servers_override         [string]  Ignored: logins do not use OCSP.
     ocsp_fail_open                boolean   Ignored: logins do not use OCSP.
     ocsp_query_all_servers        boolean   Ignored: logins do not use OCSP.",
    OLDER_LIMITS, OLDER_PERIOD
);
