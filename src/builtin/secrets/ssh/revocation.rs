//! Revokes certificates.

use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::certificate::is_authentic;
use super::issuers::Issuers;
use super::keys::{PublicKey, blob_of};
use super::krl;
use super::records::{self, RECORDS, Record, serial_text};
use crate::crypto::to_base64;
use crate::logical::{Context, Reply, Step, Storage, VaultError, bad, data, object};
use crate::stored::{Stored, unix_seconds};

/// By [`serial_text`].
pub(super) const REVOKED: &str = "revoked/";
const REVOCATIONS_PER_STEP: usize = 128;
const UNRECORDED: &str = "Only a role with record_certificates keeps records; revoke another \
                          certificate by passing it as signed_key";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Revocation {
    /// See [`Record::signing_key`].
    pub(super) signing_key: String,
    valid_before: u64,
    pub(super) revocation_time: u64,
}

impl Stored for Revocation {
    const KIND: &str = "an SSH revocation";
}

pub(super) async fn revoke(cx: Context) -> Result<Reply, VaultError> {
    let (storage, fields) = (cx.storage(), cx.fields());
    let [serial, key_id, text] =
        ["serial_number", "key_id", "signed_key"].map(|it| fields.text(it));
    let mut serials = match (&*serial?, &*key_id?, &*text?) {
        ("", "", text) if !text.is_empty() => {
            let serial = revoke_unrecorded(&cx, text).await?;
            return Ok(data(object(json!({"serial_numbers": [serial]}))).into());
        }
        (serial, "", "") if !serial.is_empty() => match Record::find(storage, serial).await? {
            Some(record) => vec![record.serial_number],
            None => return bad(format!("no record has this serial_number. {UNRECORDED}")),
        },
        ("", key_id, "") if !key_id.is_empty() => storage.list(&records::index(key_id)).await?,
        _ => return bad("give exactly one of serial_number, key_id and signed_key"),
    };
    if serials.is_empty() {
        return bad(format!("no record has this key_id. {UNRECORDED}"));
    }
    let response = data(object(json!({"serial_numbers": serials})));
    revoke_some(storage, &mut serials, cx.now()).await?;
    Ok(match serials.is_empty() {
        true => response.into(),
        false => Reply::Steps(revoke_rest(serials), Box::new(response)),
    })
}

/// The client gets its response after the last step, and can repeat an interrupted request.
fn revoke_rest(mut serials: Vec<String>) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, now| {
        revoke_some(&*storage, &mut serials, now).await?;
        Ok(Vec::from_iter(
            (!serials.is_empty()).then(|| revoke_rest(serials)),
        ))
    })
}

async fn revoke_some(
    storage: &dyn Storage,
    serials: &mut Vec<String>,
    now: SystemTime,
) -> Result<(), VaultError> {
    for serial in serials.split_off(serials.len().saturating_sub(REVOCATIONS_PER_STEP)) {
        if let Some(record) = Record::get(storage, &[RECORDS, &serial].concat()).await? {
            store(
                storage,
                &serial,
                record.signing_key,
                record.valid_before,
                now,
            )
            .await?;
        }
    }
    krl::note_change(storage);
    Ok(())
}

async fn revoke_unrecorded(cx: &Context, text: &str) -> Result<String, VaultError> {
    let (storage, blob) = (cx.storage(), blob_of(text, "signed_key")?);
    let certificate = ssh_key::Certificate::from_bytes(&blob).or_else(|error| {
        bad(format!(
            "failed to parse signed_key as a certificate: {error}"
        ))
    })?;
    let key = PublicKey::of(certificate.signature_key().clone())?.blob;
    if !Issuers::has_ever_had(storage, &key).await? || !is_authentic(&certificate, &blob) {
        return bad("no issuer of this mount has signed the certificate");
    } else if certificate.serial() == 0 {
        return bad("a revocation list cannot name a certificate with the serial number 0");
    }
    let serial = serial_text(certificate.serial());
    store(
        storage,
        &serial,
        to_base64(key),
        certificate.valid_before(),
        cx.now(),
    )
    .await?;
    krl::note_change(storage);
    Ok(serial)
}

/// A revocation is never moved to another issuer, or made to end earlier.
async fn store(
    storage: &dyn Storage,
    serial: &str,
    signing_key: String,
    valid_before: u64,
    now: SystemTime,
) -> Result<(), VaultError> {
    let path = [REVOKED, serial].concat();
    let revocation_time = match Revocation::get_for_update(storage, &path).await? {
        Some(it) if it.signing_key != signing_key => {
            return bad("another issuer's certificate with that serial number is revoked");
        }
        Some(it) if valid_before <= it.valid_before => return Ok(()),
        Some(it) => it.revocation_time,
        None => unix_seconds(now),
    };
    let revocation = Revocation {
        signing_key,
        valid_before,
        revocation_time,
    };
    revocation.put(storage, &path);
    Ok(())
}
