//! The routes that add, show, rename and delete issuers.

use std::sync::Arc;

use serde_json::{Map, json};
use zeroize::Zeroizing;

use super::issuers::{Issuer, Issuers, is_default};
use super::keys::{self, PublicKey, Signer};
use super::role::{self, Role};
use crate::logical::fairness::compute;
use crate::logical::{
    Context, Method, Page, Raw, Reply, Response, VaultError, bad, data, is_generic_name, keys,
    object,
};
use crate::stored::Stored as _;

const ISSUERS_MAX: usize = 500;

fn shown(issuer: &Issuer, warnings: Vec<String>) -> Response {
    let fields = json!({"issuer_id": issuer.id, "issuer_name": issuer.name, "public_key": issuer.public_key});
    Response {
        warnings,
        ..data(object(fields))
    }
}

pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    let issuer = Issuer::require(cx.storage(), cx.param("issuer_ref")).await?;
    Ok(shown(&issuer, Vec::new()))
}

pub(super) async fn read_public_key(cx: Context) -> Result<Raw, VaultError> {
    let issuer = Issuer::require(cx.storage(), cx.param("issuer_ref")).await?;
    Ok(Raw {
        status: 200,
        content_type: "text/plain",
        body: issuer.public_key.clone().into(),
    })
}

pub(super) async fn list(cx: Context) -> Result<Response, VaultError> {
    let issuers = Issuers::read(cx.storage()).await?;
    let info = Map::from_iter(issuers.all.iter().map(|it| {
        let is_default = it.id == issuers.default;
        let info =
            json!({"issuer_name": it.name, "is_default": is_default, "public_key": it.public_key});
        (it.id.clone(), info)
    }));
    let mut response = keys(info.keys().cloned().collect())?;
    (response.data.get_or_insert_default()).insert("key_info".to_owned(), info.into());
    Ok(response)
}

/// `config/ca` always makes the issuer the default, and gives it no name.
pub(super) async fn create(cx: Context, is_config_ca: bool) -> Result<Reply, VaultError> {
    let fields = cx.fields();
    let (public, private) = (
        fields.text("public_key")?,
        Zeroizing::new(fields.text("private_key")?),
    );
    let kind = match (
        fields.boolean("generate_signing_key")?,
        public.is_empty(),
        private.is_empty(),
    ) {
        (Some(true) | None, true, true) => {
            let key_type = Some(fields.text("key_type")?).filter(|it| !it.is_empty());
            Some(keys::key_kind(
                key_type.as_deref().unwrap_or("rsa"),
                fields.count("key_bits")?,
            )?)
        }
        (Some(true), ..) => {
            return bad(
                "public_key and private_key must not be set when generate_signing_key is set to true",
            );
        }
        (_, false, false) => None,
        (_, true, _) => return bad("missing public_key"),
        (_, _, true) => return bad("missing private_key"),
    };
    let work = compute(cx.source(), move || {
        let (public, private) = match kind {
            Some(kind) => keys::generate(kind).map(|(public, private)| (public.text(), private))?,
            None if PublicKey::parse(&public)? == Signer::parse(&private)?.public => {
                (public, private)
            }
            None => return bad("public_key does not belong to private_key"),
        };
        Ok(Issuer::new(uuid::Uuid::new_v4(), public, private))
    });
    Ok(Reply::suspend(work, move |cx, issuer| {
        add(cx, Issuer::clone(&issuer), is_config_ca)
    }))
}

async fn add(cx: Context, mut issuer: Issuer, is_config_ca: bool) -> Result<Response, VaultError> {
    let mut issuers = Issuers::read_for_update(cx.storage()).await?;
    if ISSUERS_MAX <= issuers.all.len() {
        return bad(format!("a mount has at most {ISSUERS_MAX} issuers"));
    }
    issuer.name = match cx.param("issuer_name") {
        "" if is_config_ca => String::new(),
        "" => cx.fields().text("issuer_name")?.trim().to_owned(),
        in_path => in_path.to_owned(),
    };
    check_name(&issuers, &issuer)?;
    let (id, is_first, mut warnings) = (issuer.id.clone(), issuers.all.is_empty(), Vec::new());
    let issuer = issuers.add(issuer);
    if issuer.id != id {
        let text =
            "An issuer with the provided public key already exists, returning the existing issuer";
        warnings.push(text.to_owned());
    }
    if is_config_ca || is_first || cx.fields().boolean("set_default")? == Some(true) {
        warnings.extend(make_default(&mut issuers, &issuer.id));
    }
    issuers.store(cx.storage(), cx.now());
    Ok(shown(&issuer, warnings))
}

/// Returns a warning if it replaces another.
fn make_default(issuers: &mut Issuers, id: &str) -> Option<String> {
    let previous = std::mem::replace(&mut issuers.default, id.to_owned());
    (!previous.is_empty() && previous != id).then(|| {
        format!(
            "this issuer replaces {previous} as the default, so hosts must trust its key from now \
             on; to undo that, write default={previous} to config/issuers"
        )
    })
}

fn check_name(issuers: &Issuers, issuer: &Issuer) -> Result<(), VaultError> {
    match &*issuer.name {
        "" => Ok(()),
        name if is_default(name) => {
            bad("reserved keyword 'default' can not be used as issuer name")
        }
        name if !is_generic_name(name) => bad("issuer name contained invalid characters"),
        name if issuers.find(name).is_some_and(|it| it.id != issuer.id) => {
            bad("issuer name already in use")
        }
        _ => Ok(()),
    }
}

pub(super) async fn rename(cx: Context) -> Result<Response, VaultError> {
    let mut issuers = Issuers::read_for_update(cx.storage()).await?;
    let mut issuer = Issuer::clone(issuers.require(cx.param("issuer_ref"))?);
    let name = cx.fields().text("issuer_name")?.trim().to_owned();
    let previous = std::mem::replace(&mut issuer.name, name);
    check_name(&issuers, &issuer)?;
    let lost = Some(&*previous).filter(|it| !it.is_empty() && *it != issuer.name);
    let response = shown(&issuer, dangling(&cx, &Vec::from_iter(lost)).await?);
    issuers.all.retain(|it| it.id != issuer.id);
    issuers.all.push(Arc::new(issuer));
    issuers.store(cx.storage(), cx.now());
    Ok(response)
}

pub(super) async fn delete(cx: Context) -> Result<Response, VaultError> {
    let mut issuers = Issuers::read_for_update(cx.storage()).await?;
    let Some(issuer) = issuers.find(cx.param("issuer_ref")).cloned() else {
        return Ok(Response::default());
    };
    let lost = Vec::from_iter(
        [&*issuer.id, &issuer.name]
            .into_iter()
            .filter(|it| !it.is_empty()),
    );
    let mut warnings = dangling(&cx, &lost).await?;
    if issuer.id == issuers.default {
        let text = "this was the default issuer: roles without an issuer_ref sign nothing until you \
                    set another at config/issuers";
        warnings.push(text.to_owned());
    }
    issuers.all.retain(|it| it.id != issuer.id);
    issuers.store(cx.storage(), cx.now());
    cx.storage().begin_removal();
    Ok(Response {
        warnings,
        ..Response::default()
    })
}

/// With one issuer it responds as Vault does, which has no more.
pub(super) async fn delete_all(cx: Context) -> Result<Response, VaultError> {
    let mut issuers = Issuers::read_for_update(cx.storage()).await?;
    let count = std::mem::take(&mut issuers.all).len();
    issuers.store(cx.storage(), cx.now());
    cx.storage().begin_removal();
    Ok(Response {
        warnings: Vec::from_iter((1 < count).then(|| format!("deleted all {count} issuers"))),
        ..Response::default()
    })
}

/// A warning for each of the first roles that use one of these references.
async fn dangling(cx: &Context, references: &[&str]) -> Result<Vec<String>, VaultError> {
    let page = Page {
        limit: if references.is_empty() { 0 } else { 100 },
        ..Page::ALL
    };
    let mut warnings = Vec::new();
    for name in cx.storage().list_page(role::ROLES, &page).await? {
        let role = Role::get(cx.storage(), &role::path(&name)).await?;
        let role = role.filter(|it| references.contains(&&*it.issuer_ref));
        let warning = |it: Role| format!("the role {name} still refers to {:?}", it.issuer_ref);
        warnings.extend(role.map(warning));
    }
    Ok(warnings)
}

pub(super) async fn configure_default(cx: Context) -> Result<Response, VaultError> {
    let (mut issuers, mut warnings) = (Issuers::read_for_update(cx.storage()).await?, Vec::new());
    if cx.method() == Method::Update {
        let reference = cx.fields().text("default")?;
        if is_default(reference.trim()) {
            return bad("invalid issuer specification; must be non-empty and can't be 'default'.");
        }
        let id = issuers.require(reference.trim())?.id.clone();
        warnings.extend(make_default(&mut issuers, &id));
        issuers.store(cx.storage(), cx.now());
    }
    Ok(Response {
        warnings,
        ..data(object(json!({"default": issuers.require("")?.id})))
    })
}
