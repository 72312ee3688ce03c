//! Revokes certificates.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::crl::{self, Config};
use super::issuers::{CRL_SIGNING, Issuer, Named as _};
use super::{certificates, pem_blocks, pem_text};
use crate::crypto::x509::Certificate;
use crate::crypto::{PrivateKey, from_base64, to_base64};
use crate::logical::{
    Context, LeaseHooks, Reply, Response, Step, Storage, VaultError, bad, data, object,
};
use crate::stored::{NEVER, Stored, time_text, unix_seconds};

pub(super) const REVOKED: &str = "revoked/";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Revocation {
    certificate_bytes: String,
    pub(super) revocation_time: u64,
    revocation_time_utc: String,
    /// Empty if the mount did not have the issuer.
    pub(super) issuer_id: String,
}

impl Stored for Revocation {
    const KIND: &str = "a revocation";
}

impl Revocation {
    pub(super) async fn find(
        storage: &dyn Storage,
        serial: &str,
    ) -> Result<Option<Self>, VaultError> {
        let path = certificates::path(REVOKED, serial);
        match Self::get(storage, &path).await? {
            None => Self::get(storage, &path.replace('-', ":")).await,
            found => Ok(found),
        }
    }

    pub(super) fn certificate(&self) -> Result<Certificate, VaultError> {
        Certificate::from_der(&from_base64(&self.certificate_bytes, "a certificate")?)
    }

    pub(super) fn shown(&self) -> Map<String, Value> {
        let time = Some(&*self.revocation_time_utc)
            .filter(|it| *it != NEVER)
            .unwrap_or_default();
        object(json!({"revocation_time": self.revocation_time, "revocation_time_rfc3339": time}))
    }

    /// Returns the present record if there is one.
    pub(super) async fn record(
        storage: &dyn Storage,
        certificate: &Certificate,
        now: SystemTime,
    ) -> Result<Self, VaultError> {
        let path = certificates::path(REVOKED, &certificate.serial());
        if let Some(present) = Self::get_for_update(storage, &path).await? {
            return Ok(present);
        }
        let revocation = Self {
            certificate_bytes: to_base64(&certificate.der),
            revocation_time: unix_seconds(now),
            revocation_time_utc: time_text(now),
            issuer_id: issuer_of(&Issuer::all(storage).await?, certificate).unwrap_or_default(),
        };
        revocation.put(storage, &path);
        crl::note_change(storage);
        storage.begin_removal();
        Ok(revocation)
    }
}

/// The id of an issuer that has signed `certificate`.
pub(super) fn issuer_of(issuers: &[Arc<Issuer>], certificate: &Certificate) -> Option<String> {
    let has_signed = |it: &&Arc<Issuer>| {
        matches!(
            it.parsed().and_then(|it| certificate.is_issued_by(&it)),
            Ok(true)
        )
    };
    Some(issuers.iter().find(has_signed)?.id.clone())
}

/// With `needs_key`, the client must also show the certificate's private key.
pub(super) async fn revoke(cx: Context, needs_key: bool) -> Result<Reply, VaultError> {
    let (storage, fields, issuers) = (cx.storage(), cx.fields(), Issuer::all(cx.storage()).await?);
    let certificate = match (
        fields.text("serial_number")?,
        pem_text(&cx, &["certificate"])?,
    ) {
        (serial, text) if serial.is_empty() == text.is_empty() => {
            return bad("give either the serial_number or the certificate to revoke");
        }
        (serial, text) if text.is_empty() => match certificates::get(storage, &serial).await? {
            Some(der) => Certificate::from_der(&der)?,
            None => return bad(format!("certificate with serial {serial} not found.")),
        },
        (_, text) => {
            let certificate = Certificate::from_pem(&text)?;
            match certificates::get(storage, &certificate.serial()).await? {
                Some(der) if der == certificate.der => {}
                Some(_) => return bad("another certificate with that serial number is stored"),
                None if issuer_of(&issuers, &certificate).is_none() => {
                    for issuer in issuers.iter().filter_map(|it| it.parsed().ok()) {
                        certificate.is_issued_by(&issuer)?;
                    }
                    return bad("no issuer of this mount has signed the certificate");
                }
                None => certificates::put(storage, &certificate),
            }
            certificate
        }
    };
    if needs_key {
        let key = pem_blocks(&cx, &["private_key"])?.pop();
        let key = PrivateKey::from_block(&key.unwrap_or_default())?;
        if key.public_key()? != certificate.public_key()? {
            return bad("the private key does not belong to the certificate");
        }
    }
    if let Some(issuer) = issuers
        .iter()
        .find(|it| it.serial_number == certificate.serial())
    {
        return bad(format!(
            "the certificate is an issuer: revoke it at issuer/{}/revoke",
            issuer.id
        ));
    }
    let is_known = Revocation::find(storage, &certificate.serial())
        .await?
        .is_some();
    if !is_known && !is_worth_revoking(storage, &certificate, cx.now()).await? {
        let warnings =
            vec!["the certificate has expired, so it is not added to the CRL".to_owned()];
        return Ok(Response {
            warnings,
            ..Response::default()
        }
        .into());
    }
    let revocation = Revocation::record(storage, &certificate, cx.now()).await?;
    let mut shown = revocation.shown();
    shown.insert("state".to_owned(), "revoked".into());
    let issuer = Issuer::find(storage, &revocation.issuer_id).await?;
    let unlisted = issuer.filter(|it| !has_crl_signer(it, &issuers));
    Ok(Reply::Tidy(Response {
        warnings: Vec::from_iter(unlisted.map(|it| crl::cannot_sign(&it))),
        ..data(shown)
    }))
}

fn has_crl_signer(issuer: &Issuer, issuers: &[Arc<Issuer>]) -> bool {
    let mut group = issuers.iter().filter(|it| it.shares_crl_with(issuer));
    !issuer.key_id.is_empty() && group.any(|it| it.may(CRL_SIGNING))
}

async fn is_worth_revoking(
    storage: &dyn Storage,
    certificate: &Certificate,
    now: SystemTime,
) -> Result<bool, VaultError> {
    let lasts = now + Duration::from_secs(2) <= certificate.not_after();
    Ok(lasts || Config::read(storage).await?.allow_expired_cert_revocation)
}

pub(super) const LEASES: LeaseHooks = LeaseHooks {
    revoke: |lease| {
        Step::transaction(async move |storage: Arc<dyn Storage>, now| {
            let serial = lease["serial_number"].as_str().unwrap_or_default();
            if let Some(der) = certificates::get(&*storage, serial).await? {
                let certificate = Certificate::from_der(&der)?;
                if !certificate.is_ca() && is_worth_revoking(&*storage, &certificate, now).await? {
                    Revocation::record(&*storage, &certificate, now).await?;
                }
            }
            Ok(Vec::new())
        })
    },
    renew: None,
};
