//! Creates certificate authorities: roots, intermediates and their keys.

use std::sync::Arc;

use serde_json::json;
use x509_cert::Version;
use x509_cert::der::Any;

use super::csr::Csr;
use super::inventory::Inventory;
use super::issuers::{Authority, CRL_SIGNING, Key, Named as _};
use super::issuing::{Signed, picked, store, unrestricted};
use super::output::Format;
use super::role::Role;
use super::template::{Template, authority_key_id};
use super::{certificates, crl, invalid, key_kind, key_type_name, pem_blocks, pem_text, urls};
use crate::crypto::x509::{self, Certificate, Signer};
use crate::crypto::{KeyKind, PrivateKey};
use crate::logical::fairness::{compute, compute_all};
use crate::logical::{Context, Reply, Response, VaultError, bad, data, object};

const ROLE_FIELDS: [&str; 15] = [
    "ou",
    "organization",
    "country",
    "locality",
    "province",
    "street_address",
    "postal_code",
    "ttl",
    "not_before_duration",
    "signature_bits",
    "use_pss",
    "key_usage",
    "ext_key_usage",
    "ext_key_usage_oids",
    "policy_identifiers",
];

fn role_of(cx: &Context) -> Result<Role, VaultError> {
    let mut fields = picked(cx, &ROLE_FIELDS);
    fields.entry("key_usage").or_insert(json!([]));
    unrestricted(fields)
}

/// The key that a request's `exported` selects.
enum KeySource {
    New(KeyKind),
    Existing(Arc<Key>),
}

impl KeySource {
    async fn of(cx: &Context) -> Result<Self, VaultError> {
        let fields = cx.fields();
        match cx.param("exported") {
            "internal" | "exported" => {
                let key_type = if fields.has("key_type") {
                    fields.text("key_type")?
                } else {
                    "rsa".to_owned()
                };
                key_kind(&key_type, fields.count("key_bits")?).map(Self::New)
            }
            "existing" | "" if fields.has("key_type") || fields.has("key_bits") => {
                bad("key_type and key_bits cannot be set for an existing key")
            }
            "existing" | "" => {
                let key = Key::find(cx.storage(), &fields.text("key_ref")?).await?;
                key.map_or_else(
                    || bad("key_ref names no key"),
                    |key| Ok(Self::Existing(key)),
                )
            }
            "kms" => bad("Holdfast does not support external keys"),
            _ => bad("the key must be \"internal\", \"exported\" or \"existing\""),
        }
    }

    fn key(&self) -> Result<Arc<PrivateKey>, VaultError> {
        match self {
            Self::New(kind) => PrivateKey::generate(*kind).map(Arc::new),
            Self::Existing(key) => key.parsed(),
        }
    }
}

/// Stores `key` under the request's `key_name`, and adds it to the response.
fn keep_key(
    cx: &Context,
    inventory: &mut Inventory,
    key: &Arc<PrivateKey>,
    response: &mut Response,
) -> Result<String, VaultError> {
    let (id, _) = inventory.add_key(key, cx.fields().text("key_name")?.trim())?;
    let shown = response.data.get_or_insert_default();
    shown.insert("key_id".to_owned(), id.clone().into());
    if cx.param("exported") == "exported" {
        let bundle = if shown.contains_key("csr") {
            "csr"
        } else {
            "certificate"
        };
        Format::of(cx.fields())?.add_key(shown, bundle, key)?;
    }
    Ok(inventory.keys.get(&id)?.name.clone())
}

pub(super) async fn generate_root(cx: Context, is_rotation: bool) -> Result<Reply, VaultError> {
    let (source, format) = (KeySource::of(&cx).await?, Format::of(cx.fields())?);
    let mut template = Template::new(&cx, cx.fields(), (&role_of(&cx)?, true), None, None)?;
    template.make_ca(cx.fields(), None)?;
    template.extend(urls::extensions(cx.storage(), None).await?);
    (template.warnings).extend(urls::warning(cx.storage(), None).await?);
    let signing = compute(cx.source(), move || {
        let (key, warnings) = (source.key()?, std::mem::take(&mut template.warnings));
        let certificate = template.sign(key.public_key()?, None, &key)?;
        let shown = format.certificate(&certificate, None);
        Ok((
            Signed {
                certificate,
                shown,
                warnings,
            },
            key,
        ))
    });
    Ok(Reply::suspend(signing, move |cx, done| async move {
        let ((signed, key), mut inventory) = (&*done, Inventory::load(&cx).await?);
        let (mut response, mut name) = (
            signed.response(),
            cx.fields().text("issuer_name")?.trim().to_owned(),
        );
        if is_rotation && name.is_empty() && inventory.issuers.position("next").is_none() {
            name = "next".to_owned();
        }
        let key_name = keep_key(&cx, &mut inventory, key, &mut response)?;
        let (id, _) = inventory.add_issuer(&cx, &signed.certificate, &name)?;
        let names = json!({"issuer_id": id, "issuer_name": name, "key_name": key_name});
        response.data.get_or_insert_default().extend(object(names));
        certificates::put(cx.storage(), &signed.certificate);
        inventory.save(&cx);
        Ok(Reply::Tidy(response))
    }))
}

pub(super) async fn generate_intermediate(cx: Context) -> Result<Reply, VaultError> {
    let (source, format) = (KeySource::of(&cx).await?, Format::of(cx.fields())?);
    let template = Template::new(&cx, cx.fields(), (&role_of(&cx)?, true), None, None)?;
    let is_ca = cx.fields().boolean("add_basic_constraints")? == Some(true);
    let signing = compute(cx.source(), move || {
        let key = source.key()?;
        Ok((
            format.encode("CERTIFICATE REQUEST", &template.request(&key, is_ca)?),
            key,
        ))
    });
    Ok(Reply::suspend(signing, async |cx, done| {
        let (mut response, mut inventory) = (
            data(object(json!({"csr": done.0}))),
            Inventory::load(&cx).await?,
        );
        keep_key(&cx, &mut inventory, &done.1, &mut response)?;
        (response.warnings).extend(urls::warning(cx.storage(), None).await?);
        inventory.save(&cx);
        Ok(response)
    }))
}

pub(super) async fn generate_key(cx: Context) -> Result<Reply, VaultError> {
    let source @ KeySource::New(_) = KeySource::of(&cx).await? else {
        return Err(VaultError::UnsupportedPath);
    };
    Ok(Reply::suspend(
        compute(cx.source(), move || source.key()),
        async |cx, key| add_key(&cx, &key).await,
    ))
}

pub(super) async fn import_key(cx: Context) -> Result<Response, VaultError> {
    let mut blocks = pem_blocks(&cx, &["pem_bundle"])?;
    blocks.retain(|(label, _)| label != "EC PARAMETERS");
    match &blocks[..] {
        [block] => add_key(&cx, &Arc::new(PrivateKey::from_block(block)?)).await,
        _ => bad("pem_bundle must hold exactly one private key"),
    }
}

async fn add_key(cx: &Context, key: &Arc<PrivateKey>) -> Result<Response, VaultError> {
    let (mut response, mut inventory) = (Response::default(), Inventory::load(cx).await?);
    let name = keep_key(cx, &mut inventory, key, &mut response)?;
    let shown = response.data.get_or_insert_default();
    shown.remove("private_key_type");
    shown.extend(object(
        json!({"key_name": name, "key_type": key_type_name(key.kind())}),
    ));
    inventory.save(cx);
    Ok(response)
}

async fn issuer_of(cx: &Context) -> Result<Authority, VaultError> {
    match cx.param("issuer_ref") {
        "" => Authority::for_issuing(cx.storage(), &cx.fields().text("issuer_ref")?).await,
        in_path => Authority::for_issuing(cx.storage(), in_path).await,
    }
}

pub(super) async fn sign_intermediate(cx: Context) -> Result<Reply, VaultError> {
    let (fields, issuer) = (cx.fields(), issuer_of(&cx).await?);
    let (csr, format, mut role) = (
        Csr::parse(&fields.text("csr")?)?,
        Format::of(fields)?,
        role_of(&cx)?,
    );
    role.set(
        "use_csr_common_name",
        fields.text("common_name")?.is_empty().into(),
    );
    role.set("use_csr_sans", false.into());
    let mut template = Template::new(&cx, cx.fields(), (&role, true), Some(&csr), None)?;
    template.extend(urls::extensions(cx.storage(), Some(&issuer.entry)).await?);
    (template.warnings).extend(urls::warning(cx.storage(), Some(&issuer.entry)).await?);
    if fields.boolean("use_csr_values")? == Some(true) {
        template.copy(&csr);
    }
    template.make_ca(fields, Some(&issuer.certificate))?;
    match hex::decode(fields.text("skid")?.replace([':', '-', ' '], "")) {
        Ok(id) if id.is_empty() => {}
        Ok(id) => template.set_key_id(id)?,
        Err(_) => return bad("skid must be hexadecimal"),
    }
    let signing = compute(cx.source(), move || {
        csr.check_signature()?;
        let mut warnings = std::mem::take(&mut template.warnings);
        let certificate =
            template.sign(csr.key, Some(&issuer.certificate), &*issuer.key.parsed()?)?;
        if issuer.certificate.not_after() < certificate.not_after() {
            warnings.push(
                "the certificate expires after its issuer, and is not valid beyond that".to_owned(),
            );
        }
        let shown = format.certificate(&certificate, Some(&issuer));
        Ok(Signed {
            certificate,
            shown,
            warnings,
        })
    });
    Ok(Reply::suspend(signing, async |cx, signed| {
        Ok(store(&cx, &signed, false))
    }))
}

/// Cross-signs another root as it is.
pub(super) async fn sign_self_issued(cx: Context) -> Result<Reply, VaultError> {
    let certificate = Certificate::from_pem(&pem_text(&cx, &["certificate"])?)?;
    let is_ca = certificate.is_ca() && certificate.tbs.version == Version::V3;
    if !is_ca || certificate.tbs.issuer != certificate.tbs.subject {
        return bad("the certificate must be a CA's, and self-issued");
    }
    let issuer = issuer_of(&cx).await?;
    let must_match = cx
        .fields()
        .boolean("require_matching_certificate_algorithms")?
        == Some(true);
    Ok(Reply::defer(compute(cx.source(), move || {
        let (key, mut tbs) = (issuer.key.parsed()?, certificate.tbs);
        let signer = Signer::new(&key, 0, false)?;
        if must_match && signer.algorithm.oid != tbs.signature.oid {
            return bad("the issuer's signature algorithm does not match the certificate's");
        }
        let mut content = x509::signed_fields(&certificate.der)?;
        content[x509::SIGNATURE] = Any::encode_from(&signer.algorithm).map_err(invalid)?;
        content[x509::ISSUER] = issuer.certificate.subject.clone();
        if let Some(authority) = authority_key_id(&issuer.certificate) {
            let extensions = tbs.extensions.get_or_insert_default();
            extensions.retain(|it| it.extn_id != authority.extn_id);
            extensions.push(authority);
            content.pop();
            content.extend(x509::fields(&tbs)?.pop());
        }
        let signed = Certificate::from_der(&signer.sign(&content)?)?;
        let [own, above] =
            [&signed, &*issuer.certificate].map(|it| it.to_pem().trim_end().to_owned());
        Ok(data(object(
            json!({"certificate": own, "issuing_ca": above}),
        )))
    })))
}

/// Imports the certificates in a PEM bundle, and with `takes_keys` its keys.
pub(super) async fn import(cx: Context, takes_keys: bool) -> Result<Reply, VaultError> {
    let blocks = pem_blocks(&cx, &["pem_bundle", "certificate"])?.into_iter();
    let parsed = blocks.map(move |block| match block.0.as_str() {
        "CERTIFICATE" | "X509 CERTIFICATE" => Ok((Some(Certificate::from_der(&block.1)?), None)),
        "CRL" | "X509 CRL" | "EC PARAMS" | "EC PARAMETERS" => Ok((None, None)),
        _ if takes_keys => Ok((None, Some(Arc::new(PrivateKey::from_block(&block)?)))),
        _ => bad("this path takes no private keys: use issuers/import/bundle"),
    });
    let parsed = compute_all(cx.source(), parsed);
    let parsing = async {
        let (mut certificates, mut keys) = (Vec::new(), Vec::new());
        for block in parsed.await? {
            let (certificate, key) = block?;
            certificates.extend(certificate);
            keys.extend(key);
        }
        match certificates.is_empty() && keys.is_empty() {
            true => bad("the request has no PEM certificate or key"),
            false => Ok((certificates, keys)),
        }
    };
    Ok(Reply::suspend(parsing, async |cx, parsed| {
        let mut inventory = Inventory::load(&cx).await?;
        let keys = parsed.1.iter().map(|key| inventory.add_key(key, ""));
        let keys: Vec<_> = keys.collect::<Result<_, _>>()?;
        let issuers = parsed.0.iter().map(|it| inventory.add_issuer(&cx, it, ""));
        let issuers: Vec<_> = issuers.collect::<Result<_, _>>()?;
        let ids = |all: &[(String, bool)], is_new| {
            let ids = Vec::from_iter(
                all.iter()
                    .filter(|it| it.1 == is_new)
                    .map(|it| it.0.clone()),
            );
            Some(ids).filter(|ids| !ids.is_empty())
        };
        let imported = inventory
            .issuers
            .items
            .iter()
            .filter(|it| issuers.iter().any(|(id, _)| *id == it.id));
        let silent = imported
            .clone()
            .filter(|it| !it.key_id.is_empty() && !it.may(CRL_SIGNING));
        let mut warnings = Vec::from_iter(silent.map(crl::cannot_sign));
        warnings.extend(urls::warning(cx.storage(), None).await?);
        let mapping =
            serde_json::Map::from_iter(imported.map(|it| (it.id.clone(), json!(it.key_id))));
        inventory.save(&cx);
        let response = data(object(json!({
            "mapping": mapping,
            "imported_keys": ids(&keys, true),
            "imported_issuers": ids(&issuers, true),
            "existing_keys": ids(&keys, false),
            "existing_issuers": ids(&issuers, false),
        })));
        Ok(Reply::Tidy(Response {
            warnings,
            ..response
        }))
    }))
}
