//! The issued certificates, and the tokenless routes that return certificates.

use serde_json::json;

use super::crl;
use super::issuers::{Issuer, Named as _};
use super::revocation::Revocation;
use crate::crypto::to_pem;
use crate::crypto::x509::Certificate;
use crate::logical::{Context, Raw, Reply, Response, Storage, VaultError, data, object};

pub(super) const CERTIFICATES: &str = "certs/";
const PEM: &str = "application/pem-certificate-chain";
const DER: &str = "application/pkix-cert";

pub(super) fn path(folder: &str, serial: &str) -> String {
    format!("{folder}{}", serial.to_lowercase().replace(':', "-"))
}

pub(super) fn is_serial(text: &str) -> bool {
    (1..=128).contains(&text.len())
        && text
            .bytes()
            .all(|it| it.is_ascii_hexdigit() || b":-".contains(&it))
}

pub(super) fn put(storage: &dyn Storage, certificate: &Certificate) {
    storage.put(&path(CERTIFICATES, &certificate.serial()), &certificate.der);
}

/// In DER.
pub(super) async fn get(
    storage: &dyn Storage,
    serial: &str,
) -> Result<Option<Vec<u8>>, VaultError> {
    let key = path(CERTIFICATES, serial);
    // The first releases of Vault kept the colons.
    for key in [key.clone(), key.replace('-', ":")]
        .iter()
        .filter(|_| is_serial(serial))
    {
        if let Some(der) = storage.get(key).await? {
            return Ok(Some(der.to_vec()));
        }
    }
    Ok(None)
}

/// Lists a folder of serial numbers, with colons as clients know them.
pub(super) async fn list(cx: Context, folder: &'static str) -> Result<Response, VaultError> {
    let storage = cx.storage();
    let names = cx.list(async |_, mut page| {
        page.from = page.from.replace(':', "-");
        storage.list_page(folder, &page).await
    });
    let names = names
        .await?
        .iter()
        .map(|name| name.replace('-', ":"))
        .collect();
    crate::logical::page_response(storage, folder, names).await
}

/// An empty body is a 204.
pub(super) fn raw(content_type: &'static str, body: impl Into<Vec<u8>>) -> Reply {
    let body = body.into();
    let status = if body.is_empty() { 204 } else { 200 };
    Raw {
        status,
        content_type,
        body,
    }
    .into()
}

fn in_form(form: &str, der: Vec<u8>) -> Reply {
    match form {
        "pem" if !der.is_empty() => raw(PEM, to_pem("CERTIFICATE", &der).trim_end()),
        _ => raw(DER, der),
    }
}

/// `ca`, `ca/pem` and `ca_chain`.
pub(super) async fn default_issuer(cx: Context, form: &str) -> Result<Reply, VaultError> {
    Ok(match Issuer::find(cx.storage(), "").await? {
        None => raw(DER, ""),
        Some(issuer) if form == "chain" => raw(DER, chain_of(&issuer)),
        Some(issuer) => in_form(form, issuer.parsed()?.der.clone()),
    })
}

fn chain_of(issuer: &Issuer) -> String {
    Vec::from_iter(issuer.ca_chain.iter().map(|it| it.trim())).join("\n")
}

/// `issuer/<ref>/json`, `pem` and `der`.
pub(super) async fn issuer(cx: Context, form: &str) -> Result<Reply, VaultError> {
    let issuer = Issuer::require(cx.storage(), cx.param("issuer_ref")).await?;
    Ok(match form {
        "pem" => raw(PEM, issuer.certificate.clone()),
        "der" => raw(DER, issuer.parsed()?.der.clone()),
        _ => Reply::from(data(object(json!({
            "certificate": issuer.certificate,
            "ca_chain": issuer.ca_chain,
            "issuer_id": issuer.id,
            "issuer_name": issuer.name,
        })))),
    })
}

pub(super) async fn read_raw(cx: Context, form: &str) -> Result<Reply, VaultError> {
    let der = match cx.param("serial") {
        "ca" => return default_issuer(cx, form).await,
        serial => get(cx.storage(), serial).await?,
    };
    Ok(in_form(form, der.unwrap_or_default()))
}

/// `cert/<serial>`, which also knows `ca`, `ca_chain`, `crl` and `delta-crl`.
pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    let (storage, serial) = (cx.storage(), cx.param("serial"));
    let mut shown = object(json!({"revocation_time": 0, "revocation_time_rfc3339": ""}));
    let text = match serial {
        "ca" | "ca_chain" => {
            let issuer = Issuer::find(storage, "").await?;
            let issuer =
                issuer.ok_or_else(|| VaultError::BadRequest(Issuer::missing("").to_string()))?;
            if serial == "ca_chain" {
                shown.insert("ca_chain".to_owned(), chain_of(&issuer).into());
            }
            if serial == "ca" {
                issuer.certificate.clone()
            } else {
                chain_of(&issuer)
            }
        }
        "crl" | "delta-crl" => to_pem(
            "X509 CRL",
            &crl::current(&cx, "", serial != "crl")
                .await?
                .ok_or(VaultError::NotFound)?,
        ),
        _ if !is_serial(serial) => return Err(VaultError::UnsupportedPath),
        _ => {
            let der = get(storage, serial).await?.ok_or(VaultError::NotFound)?;
            if let Some(revocation) = Revocation::find(storage, serial).await? {
                shown.extend(revocation.shown());
                shown.insert("issuer_id".to_owned(), revocation.issuer_id.into());
            }
            to_pem("CERTIFICATE", &der)
        }
    };
    shown.insert("certificate".to_owned(), text.trim_end().into());
    Ok(data(shown))
}
