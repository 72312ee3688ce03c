//! The PKI engine: certificate authorities that issue and revoke X.509 certificates.

pub(crate) mod acme;
mod authorities;
mod certificates;
mod crl;
mod csr;
mod gauges;
mod inventory;
mod issuers;
mod issuing;
mod management;
mod names;
mod ocsp;
mod output;
mod revocation;
mod role;
mod rollback;
mod routes;
mod schemas;
mod template;
#[cfg(test)]
mod tests;
mod tidy;
mod urls;
mod usages;

use std::sync::Arc;

use zeroize::Zeroizing;

use crate::crypto::{Curve, KeyKind, Secret, from_pem};
use crate::logical::{Backend, Class, Context, SecretsEngine, Storage, VaultError, bad};
use crate::stored::Stored as _;
use issuers::Named as _;

pub const BACKEND: Backend = Backend {
    types: &["pki"],
    versions: &[""],
    level: 5,
    class: Class::Secrets(SecretsEngine {
        upgrade: None,
        periodic: &[tidy::PERIODIC, acme::VALIDATION, acme::EXPIRY],
        leases: Some(revocation::LEASES),
        report: Some(|storage| Box::pin(report(storage))),
        external: Some(rollback::EXTERNAL),
        gauges: Some(|storage| Box::pin(gauges::gauges(storage))),
        lost: None,
        events: &[],
    }),
    routes: routes::all,
};

const NANOSECONDS: u64 = 1_000_000_000;

async fn report(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let mut found = Vec::from_iter(acme::report(&*storage).await?);
    for name in storage.list("cel/role/").await? {
        found.push((
            format!("cel/roles/{name}"),
            "CEL roles issue nothing".to_owned(),
        ));
    }
    for name in storage.list("role/").await? {
        let role = role::Role::get(&*storage, &role::path(&name))
            .await?
            .unwrap_or_default();
        found.extend(
            role.check_enforceable()
                .err()
                .map(|it| (format!("roles/{name}"), it.to_string())),
        );
    }
    for key in issuers::Key::all(&*storage).await? {
        found.extend(
            key.parsed()
                .err()
                .map(|it| (format!("key/{}", key.id), it.to_string())),
        );
    }
    Ok(found)
}

/// The text of these PEM fields, which is bounded because it is parsed on a request thread.
fn pem_text(cx: &Context, names: &[&str]) -> Result<Zeroizing<String>, VaultError> {
    const BYTES_MAX: usize = 1 << 20;
    let mut text = Zeroizing::new(String::new());
    for name in names {
        text.push_str(&Zeroizing::new(cx.fields().text(name)?));
    }
    match text.len() <= BYTES_MAX {
        true => Ok(text),
        false => bad("the PEM data is over 1 MiB"),
    }
}

fn pem_blocks(cx: &Context, names: &[&str]) -> Result<Vec<(String, Secret)>, VaultError> {
    from_pem(&pem_text(cx, names)?)
}

/// `bits` of 0 selects the default size.
fn key_kind(key_type: &str, bits: u64) -> Result<KeyKind, VaultError> {
    match (key_type, bits) {
        ("rsa", 0) => Ok(KeyKind::Rsa(2048)),
        ("rsa", 2048 | 3072 | 4096 | 8192) => Ok(KeyKind::Rsa(bits as usize)),
        ("ec", 0 | 256) => Ok(KeyKind::Ec(Curve::P256)),
        ("ec", 384) => Ok(KeyKind::Ec(Curve::P384)),
        ("ec", 521) => Ok(KeyKind::Ec(Curve::P521)),
        ("ed25519", _) => Ok(KeyKind::Ed25519),
        ("rsa" | "ec", _) => bad(format!(
            "unsupported bit length for an {key_type} key: {bits}"
        )),
        _ => bad(format!("unknown key type {key_type}")),
    }
}

fn key_type_name(kind: KeyKind) -> &'static str {
    match kind {
        KeyKind::Rsa(_) => "rsa",
        KeyKind::Ec(_) => "ec",
        KeyKind::Ed25519 => "ed25519",
    }
}

/// For a value that ASN.1 cannot hold, such as a host name that is not ASCII.
fn invalid(error: x509_cert::der::Error) -> VaultError {
    VaultError::BadRequest(format!(
        "a value cannot be encoded in a certificate: {error}"
    ))
}
