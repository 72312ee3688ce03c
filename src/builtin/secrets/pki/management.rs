//! Lists, reads, changes and deletes issuers and keys.

use serde_json::{Map, Value, json};
use x509_cert::ext::pkix::KeyUsage;

use super::crl;
use super::inventory::Inventory;
use super::issuers::{CRL_SIGNING, Defaults, ISSUING, Issuer, Key, Named, USAGES, is_default};
use super::revocation::Revocation;
use crate::crypto::x509::colon_hex;
use crate::crypto::{Hash, KeyKind};
use crate::logical::{Context, Method, Reply, Response, VaultError, bad, data, keys, object};
use crate::stored::{Stored, time_text, unix_seconds};

const TEMPLATING: &str = "enable_aia_url_templating";
const NOT_AFTER_BEHAVIORS: [&str; 3] = ["err", "truncate", "permit"];
/// With Go's numbers.
const ALGORITHMS: [(&str, u8); 11] = [
    ("", 0),
    ("SHA256WithRSA", 4),
    ("SHA384WithRSA", 5),
    ("SHA512WithRSA", 6),
    ("ECDSAWithSHA256", 10),
    ("ECDSAWithSHA384", 11),
    ("ECDSAWithSHA512", 12),
    ("SHA256WithRSAPSS", 13),
    ("SHA384WithRSAPSS", 14),
    ("SHA512WithRSAPSS", 15),
    ("Ed25519", 16),
];

pub(super) async fn list<T: Named>(
    cx: Context,
    details: fn(&T) -> Value,
) -> Result<Response, VaultError> {
    let (all, default) = (
        T::all(cx.storage()).await?,
        T::default_id(cx.storage()).await?,
    );
    let mut response = keys(all.iter().map(|it| it.id().to_owned()).collect())?;
    let info = all.iter().map(|item| {
        let mut details = details(item);
        details["is_default"] = (item.id() == default).into();
        (item.id().to_owned(), details)
    });
    response
        .data
        .get_or_insert_default()
        .insert("key_info".to_owned(), Map::from_iter(info).into());
    Ok(response)
}

fn shown(issuer: &Issuer) -> Response {
    let usages = USAGES
        .iter()
        .filter(|(_, bit)| issuer.may(*bit))
        .map(|it| it.0);
    let algorithm = ALGORITHMS
        .iter()
        .find(|it| it.1 == issuer.revocation_signature_algorithm);
    let mut shown = object(json!({
        "issuer_id": issuer.id,
        "issuer_name": issuer.name,
        "key_id": issuer.key_id,
        "certificate": issuer.certificate,
        "manual_chain": Some(&issuer.manual_chain).filter(|it| !it.is_empty()),
        "ca_chain": issuer.ca_chain,
        "leaf_not_after_behavior": NOT_AFTER_BEHAVIORS.get(usize::from(issuer.not_after_behavior)).unwrap_or(&"err"),
        "usage": Vec::from_iter(usages).join(","),
        "revocation_signature_algorithm": algorithm.map_or("", |it| it.0),
        "revoked": issuer.revoked,
    }));
    shown.extend(
        issuer
            .aia_uris
            .clone()
            .unwrap_or_default()
            .shown(TEMPLATING),
    );
    if issuer.aia_uris.is_none() {
        shown.remove(TEMPLATING);
    }
    if issuer.revoked {
        let time = issuer.other.get("revocation_time_utc");
        shown.extend(object(
            json!({"revocation_time": issuer.revocation_time, "revocation_time_rfc3339": time}),
        ));
    }
    data(shown)
}

pub(super) async fn read_issuer(cx: Context) -> Result<Response, VaultError> {
    Ok(shown(
        &*Issuer::require(cx.storage(), cx.param("issuer_ref")).await?,
    ))
}

/// A write resets the settings that it omits, and a patch keeps them.
pub(super) async fn update_issuer(cx: Context) -> Result<Reply, VaultError> {
    let (fields, mut inventory) = (cx.fields(), Inventory::load(&cx).await?);
    let is_set = |name| cx.method() == Method::Update || fields.has(name);
    let mut issuer = inventory.issuers.get(cx.param("issuer_ref"))?.clone();
    if is_set("issuer_name") {
        fields
            .text("issuer_name")?
            .trim()
            .clone_into(&mut issuer.name);
        inventory.issuers.check_name(&issuer.name, &issuer.id)?;
    }
    if is_set("leaf_not_after_behavior") {
        let asked = fields.text("leaf_not_after_behavior")?;
        let code = NOT_AFTER_BEHAVIORS
            .iter()
            .position(|it| *it == asked || asked.is_empty());
        let code = code.map_or_else(
            || bad("leaf_not_after_behavior must be err, truncate or permit"),
            Ok,
        )?;
        issuer.not_after_behavior = code as u8;
    }
    let mut warning = None;
    if is_set("usage") {
        let usage = usage(&issuer, fields.items("usage")?)?;
        // Its last CRL must have every revocation so far.
        if issuer.may(CRL_SIGNING) && usage & CRL_SIGNING == 0 {
            warning = crl::store_last(cx.storage(), cx.now(), &issuer.id).await?;
        }
        issuer.usage = usage;
        issuer.version = 1;
    }
    if is_set("revocation_signature_algorithm") {
        issuer.revocation_signature_algorithm =
            algorithm(&issuer, &fields.text("revocation_signature_algorithm")?)?;
    }
    let mut urls = issuer
        .aia_uris
        .filter(|_| cx.method() == Method::Patch)
        .unwrap_or_default();
    urls.update(fields, TEMPLATING)?;
    issuer.aia_uris = Some(urls).filter(|it| !it.is_empty());
    if is_set("manual_chain") {
        issuer.manual_chain.clear();
        for reference in fields.items("manual_chain")?.unwrap_or_default() {
            let reference = if reference == "self" {
                &issuer.id
            } else {
                &reference
            };
            issuer
                .manual_chain
                .push(inventory.issuers.get(reference)?.id.clone());
        }
        if issuer
            .manual_chain
            .first()
            .is_some_and(|first| *first != issuer.id)
        {
            return bad("manual_chain must start with the issuer itself");
        }
    }
    let id = issuer.id.clone();
    *inventory.issuers.get(&id)? = issuer;
    inventory.save(&cx);
    let mut response = shown(inventory.issuers.get(&id)?);
    response.warnings.extend(warning);
    Ok(Reply::Tidy(response))
}

fn usage(issuer: &Issuer, names: Option<Vec<String>>) -> Result<u8, VaultError> {
    let mut usage = if names.is_none() {
        USAGES.iter().map(|it| it.1).sum()
    } else {
        0
    };
    for name in names.unwrap_or_default() {
        let found = USAGES.iter().find(|it| it.0 == name);
        usage |= found
            .map_or_else(|| bad(format!("unknown usage {name:?}")), Ok)?
            .1;
    }
    let signs_crls = issuer
        .parsed()?
        .extension::<KeyUsage>()
        .is_some_and(|it| it.crl_sign());
    if issuer.revoked && usage & ISSUING != 0 {
        return bad("the issuer is revoked, so it cannot have the usage issuing-certificates");
    } else if !signs_crls && usage & CRL_SIGNING != 0 {
        return bad("the issuer's certificate lacks the key usage for crl-signing");
    }
    Ok(usage)
}

fn algorithm(issuer: &Issuer, name: &str) -> Result<u8, VaultError> {
    let code = ALGORITHMS
        .iter()
        .find(|it| it.0.eq_ignore_ascii_case(name))
        .map(|it| it.1);
    match (code, issuer.parsed()?.public_key()?.kind) {
        (Some(code @ 0), _)
        | (Some(code @ (4..=6 | 13..=15)), KeyKind::Rsa(_))
        | (Some(code @ 10..=12), KeyKind::Ec(_))
        | (Some(code @ 16), KeyKind::Ed25519) => Ok(code),
        _ => bad(format!("the issuer's key cannot sign with {name:?}")),
    }
}

pub(super) async fn revoke_issuer(cx: Context) -> Result<Reply, VaultError> {
    let mut inventory = Inventory::load(&cx).await?;
    let issuer = inventory.issuers.get(cx.param("issuer_ref"))?;
    if !issuer.revoked {
        (issuer.revoked, issuer.revocation_time) = (true, unix_seconds(cx.now()));
        issuer
            .other
            .insert("revocation_time_utc".to_owned(), time_text(cx.now()).into());
        issuer.usage &= !ISSUING;
        Revocation::record(cx.storage(), &*issuer.parsed()?, cx.now()).await?;
    }
    let response = shown(issuer);
    inventory.save(&cx);
    Ok(Reply::Tidy(response))
}

fn warned(text: Option<&str>) -> Response {
    Response {
        warnings: Vec::from_iter(text.map(str::to_owned)),
        ..Response::default()
    }
}

pub(super) async fn delete_issuer(cx: Context) -> Result<Response, VaultError> {
    let mut inventory = Inventory::load(&cx).await?;
    let Some(position) = inventory.issuers.position(cx.param("issuer_ref")) else {
        return Ok(Response::default());
    };
    let was_default =
        inventory.issuers.items.remove(position).id == inventory.issuers.defaults.default;
    inventory.save(&cx);
    Ok(warned(was_default.then_some(
        "that was the default issuer: set another at config/issuers",
    )))
}

pub(super) async fn delete_root(cx: Context) -> Result<Response, VaultError> {
    let mut inventory = Inventory::load(&cx).await?;
    inventory.issuers.items.clear();
    inventory.keys.items.clear();
    inventory.save(&cx);
    // An upgraded mount keeps its former CA here.
    for path in ["config/ca_bundle", "config/ca_bundle.bak", "crl"] {
        cx.storage().delete(path);
    }
    Ok(warned(Some(
        "all issuers and keys of this mount were deleted",
    )))
}

fn shown_key(key: &Key) -> Map<String, Value> {
    object(json!({"key_id": key.id, "key_name": key.name, "key_type": key.private_key_type}))
}

pub(super) async fn read_key(cx: Context) -> Result<Response, VaultError> {
    let key = Key::require(cx.storage(), cx.param("key_ref")).await?;
    let (mut shown, id) = (
        shown_key(&key),
        Hash::Sha1.digest(key.parsed()?.public_key()?.bytes()),
    );
    shown.insert("subject_key_id".to_owned(), colon_hex(&id).into());
    Ok(data(shown))
}

pub(super) async fn rename_key(cx: Context) -> Result<Response, VaultError> {
    let (name, mut inventory) = (cx.fields().text("key_name")?, Inventory::load(&cx).await?);
    let id = inventory.keys.get(cx.param("key_ref"))?.id.clone();
    inventory.keys.check_name(name.trim(), &id)?;
    name.trim().clone_into(&mut inventory.keys.get(&id)?.name);
    inventory.save(&cx);
    Ok(data(shown_key(inventory.keys.get(&id)?)))
}

pub(super) async fn delete_key(cx: Context) -> Result<(), VaultError> {
    let mut inventory = Inventory::load(&cx).await?;
    if let Some(position) = inventory.keys.position(cx.param("key_ref")) {
        let id = inventory.keys.items.remove(position).id;
        if let Some(issuer) = inventory.issuers.items.iter().find(|it| it.key_id == id) {
            return bad(format!("the key is in use by the issuer {}", issuer.id));
        }
        inventory.save(&cx);
    }
    Ok(())
}

/// `config/issuers` and `config/keys`. `implied` stands in for a missing `default`.
pub(super) async fn configure_default<T: Named>(
    cx: Context,
    implied: &str,
) -> Result<Response, VaultError> {
    let mut defaults = Defaults::get_for_update(cx.storage(), T::DEFAULT)
        .await?
        .unwrap_or_default();
    let follows = "default_follows_latest_issuer";
    if cx.method() == Method::Update {
        let reference = cx.fields().text("default")?;
        let reference = if reference.is_empty() {
            implied
        } else {
            &reference
        };
        let found = T::find(cx.storage(), reference)
            .await?
            .filter(|_| !is_default(reference));
        let found = found.map_or_else(
            || bad(format!("default must name an existing {}", T::KIND)),
            Ok,
        )?;
        found.id().clone_into(&mut defaults.default);
        if let Some(follows) = cx.fields().boolean(follows)? {
            defaults.default_follows_latest_issuer = follows;
        }
        defaults.put(cx.storage(), T::DEFAULT);
        crl::note_change(cx.storage());
    }
    let mut shown = object(json!(defaults));
    shown.retain(|name, _| name != follows || T::KIND == Issuer::KIND);
    Ok(data(shown))
}
