//! `issue`, `sign` and `sign-verbatim`.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::csr::Csr;
use super::issuers::{Authority, is_default};
use super::output::Format;
use super::role::{self, Role};
use super::template::{Template, VERBATIM};
use super::{certificates, key_kind, urls};
use crate::crypto::x509::Certificate;
use crate::crypto::{KeyKind, PrivateKey};
use crate::logical::fairness::compute;
use crate::logical::{
    Context, Fields, LeaseTerms, Leased, Reply, Response, VaultError, bad, data, object,
};
use crate::stored::{Stored, unix_seconds};

/// A signed certificate, and the response that delivers it.
pub(super) struct Signed {
    pub(super) certificate: Certificate,
    pub(super) shown: Map<String, Value>,
    pub(super) warnings: Vec<String>,
}

impl Signed {
    pub(super) fn response(&self) -> Response {
        Response {
            warnings: self.warnings.clone(),
            ..data(self.shown.clone())
        }
    }
}

async fn role_of(cx: &Context, name: &str) -> Result<Arc<Role>, VaultError> {
    let role = Role::get_cached(cx.storage(), &role::path(name)).await?;
    let role = role.map_or_else(|| bad(format!("unknown role: {name}")), Ok)?;
    role.check_enforceable().map(|()| role)
}

/// A role that allows every name, changed by `fields`.
pub(super) fn unrestricted(mut fields: Map<String, Value>) -> Result<Role, VaultError> {
    fields.extend(object(json!({
        "allow_any_name": true,
        "enforce_hostnames": false,
        "require_cn": false,
        "cn_validations": "disabled",
        "allowed_uri_sans": "*",
        "allowed_other_sans": "*",
        "allowed_serial_numbers": "*",
        "allowed_user_ids": "*",
        "key_type": "any",
        "server_flag": false,
        "client_flag": false,
    })));
    Role::of(&fields)
}

/// The request's fields with these names.
pub(super) fn picked(cx: &Context, names: &[&str]) -> Map<String, Value> {
    let fields = cx
        .body()
        .into_iter()
        .flatten()
        .filter(|(name, _)| names.contains(&name.as_str()));
    fields
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

pub(super) async fn issue(cx: Context) -> Result<Reply, VaultError> {
    run(&cx, &*role_of(&cx, cx.param("role")).await?, None).await
}

pub(super) async fn sign(cx: Context) -> Result<Reply, VaultError> {
    let role = role_of(&cx, cx.param("role")).await?;
    run(&cx, &role, Some(Csr::parse(&cx.fields().text("csr")?)?)).await
}

/// A role only supplies the issuer, the times and the storage.
pub(super) async fn sign_verbatim(cx: Context) -> Result<Reply, VaultError> {
    const CONSTRAINTS: &str = "basic_constraints_valid_for_non_ca";
    let asked = [
        "key_usage",
        "ext_key_usage",
        "ext_key_usage_oids",
        "signature_bits",
        "use_pss",
        CONSTRAINTS,
    ];
    let mut role = unrestricted(picked(&cx, &asked))?;
    role.set(VERBATIM, true.into());
    let name = match cx.param("role") {
        "" => cx.fields().text("role")?,
        in_path => in_path.to_owned(),
    };
    if !name.is_empty() {
        let named = role_of(&cx, &name).await?;
        let kept = [
            "ttl",
            "max_ttl",
            "generate_lease",
            "not_before_duration",
            "no_store",
            "issuer_ref",
        ];
        for name in kept
            .into_iter()
            .chain((!cx.fields().has(CONSTRAINTS)).then_some(CONSTRAINTS))
        {
            role.set(name, named.value(name).clone());
        }
    }
    run(&cx, &role, Some(Csr::parse(&cx.fields().text("csr")?)?)).await
}

fn new_key_kind(fields: Fields<'_>, role: &Role) -> Result<KeyKind, VaultError> {
    match role.text("key_type") {
        "any" if !fields.has("key_type") => {
            bad("a role with key_type=any needs a key_type to issue")
        }
        "any" if fields.has("key_bits") => {
            key_kind(&fields.text("key_type")?, fields.count("key_bits")?)
        }
        "any" => key_kind(&fields.text("key_type")?, role.number("key_bits")),
        key_type => key_kind(key_type, role.number("key_bits")),
    }
}

async fn run(cx: &Context, role: &Role, csr: Option<Csr>) -> Result<Reply, VaultError> {
    let (fields, is_stored) = (cx.fields(), !role.flag("no_store"));
    if is_stored {
        cx.require_active()?;
    }
    let asked = fields.text("issuer_ref")?;
    let reference = match (cx.param("issuer_ref"), cx.param("role")) {
        ("", "") if !asked.is_empty() => asked.clone(),
        ("", _) => role.text("issuer_ref").to_owned(),
        (in_path, _) => in_path.to_owned(),
    };
    let (issuer, format) = (
        Authority::for_issuing(cx.storage(), &reference).await?,
        Format::of(fields)?,
    );
    let kind = csr
        .is_none()
        .then(|| new_key_kind(fields, role))
        .transpose()?;
    let mut template = Template::new(cx, fields, (role, false), csr.as_ref(), Some(&issuer))?;
    if !is_default(&asked) && ![&reference, &issuer.entry.id, &issuer.entry.name].contains(&&asked)
    {
        let warning = "Holdfast ignores issuer_ref, because the path or the role names the issuer";
        template.warnings.push(warning.to_owned());
    }
    let asks_for_key = !fields.text("key_type")?.is_empty() || 0 < fields.count("key_bits")?;
    if asks_for_key && kind.is_some() && role.text("key_type") != "any" {
        let warning = "Holdfast ignores key_type and key_bits, because the role sets them";
        template.warnings.push(warning.to_owned());
    }
    template.extend(urls::extensions(cx.storage(), Some(&issuer.entry)).await?);
    csr.iter()
        .filter(|_| role.flag(VERBATIM))
        .for_each(|csr| template.copy(csr));
    let signing = compute(cx.source(), move || {
        let key = kind.map(PrivateKey::generate).transpose()?;
        let public = match (&key, csr) {
            (Some(key), _) => key.public_key()?,
            (None, Some(csr)) => csr.check_signature().map(|()| csr.key)?,
            (None, None) => return bad("the request has neither a key type nor a CSR"),
        };
        let warnings = std::mem::take(&mut template.warnings);
        let certificate =
            template.sign(public, Some(&issuer.certificate), &*issuer.key.parsed()?)?;
        let mut shown = format.certificate(&certificate, Some(&issuer));
        let start = certificate.tbs.validity.not_before.to_system_time();
        shown.insert("not_before".to_owned(), unix_seconds(start).into());
        key.map(|key| format.add_key(&mut shown, "certificate", &key))
            .transpose()?;
        Ok(Signed {
            certificate,
            shown,
            warnings,
        })
    });
    let has_lease = role.flag("generate_lease");
    Ok(match is_stored {
        true => Reply::suspend(signing, move |cx, signed| async move {
            Ok(store(&cx, &signed, has_lease))
        }),
        false => Reply::defer(async { Ok(signing.await?.response()) }),
    })
}

/// The client gets the certificate only after this commit. It expects no other entry, so
/// concurrent requests never conflict.
pub(super) fn store(cx: &Context, signed: &Signed, has_lease: bool) -> Reply {
    let (certificate, response) = (&signed.certificate, signed.response());
    certificates::put(cx.storage(), certificate);
    let left = certificate
        .not_after()
        .duration_since(cx.now())
        .unwrap_or_default();
    match has_lease {
        true => Reply::Leased(Box::new(Leased {
            response,
            terms: LeaseTerms {
                ttl: left.as_secs().max(1),
                max_ttl: 0,
            },
            is_renewable: false,
            internal_data: json!({"secret_type": "pki", "serial_number": certificate.serial()}),
            create: None,
        })),
        false => response.into(),
    }
}
