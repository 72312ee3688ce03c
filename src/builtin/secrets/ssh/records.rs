//! The records of what a role with `record_certificates` has signed, and their removal.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::certificate::Content;
use super::keys::PublicKey;
use super::krl;
use super::revocation::{REVOKED, Revocation};
use crate::crypto::{Hash, to_base64};
use crate::logical::{Context, Page, Periodic, Response, Step, Storage, VaultError, data, object};
use crate::stored::{Stored, unix_seconds};

/// By [`serial_text`].
pub(super) const RECORDS: &str = "records/serial/";
/// A host whose clock is behind still accepts an expired certificate, and so needs its revocation.
const RETENTION_SECONDS: u64 = 72 * 3600;
const TIDIED: &str = "config/tidied-until";
const ENTRIES_PER_STEP: usize = 256;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) serial_number: String,
    key_id: String,
    role: String,
    cert_type: String,
    valid_principals: Vec<String>,
    valid_after: u64,
    pub(super) valid_before: u64,
    /// The issuer's public key in base64. It outlasts the issuer, which hosts may go on trusting.
    pub(super) signing_key: String,
}

impl Stored for Record {
    const KIND: &str = "the record of an SSH certificate";
}

pub(super) fn serial_text(serial: u64) -> String {
    format!("{serial:016x}")
}

/// The folder that has an empty entry for each serial number with this key ID.
pub(super) fn index(key_id: &str) -> String {
    let hash = Hash::Sha256.digest(key_id.as_bytes());
    format!("records/key-id/{}/", hex::encode(hash))
}

impl Record {
    pub(super) fn new(content: Content, role: String, issuer: &PublicKey) -> Self {
        Self {
            serial_number: serial_text(content.serial),
            key_id: content.key_id,
            role,
            cert_type: if content.is_host { "host" } else { "user" }.to_owned(),
            valid_principals: content.principals,
            valid_after: content.valid_after,
            valid_before: content.valid_before,
            signing_key: to_base64(&issuer.blob),
        }
    }

    /// The API shows serial numbers in hexadecimal, and OpenSSH in decimal. They are random, so a
    /// text does not name two recorded certificates.
    pub(super) async fn find(
        storage: &dyn Storage,
        text: &str,
    ) -> Result<Option<Self>, VaultError> {
        for radix in [16, 10] {
            if let Ok(serial) = u64::from_str_radix(text.trim(), radix)
                && let Some(record) =
                    Self::get(storage, &[RECORDS, &serial_text(serial)].concat()).await?
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Its own storage key, and that in the [`index`].
    pub(super) fn keys(&self) -> [String; 2] {
        [RECORDS.to_owned(), index(&self.key_id)].map(|folder| folder + &self.serial_number)
    }

    pub(super) fn store(&self, storage: &dyn Storage) {
        let [own, indexed] = self.keys();
        self.put(storage, &own);
        storage.put(&indexed, b"{}");
    }
}

pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    let record = Record::find(cx.storage(), cx.param("serial")).await?;
    let record = record.ok_or(VaultError::NotFound)?;
    let revocation =
        Revocation::get(cx.storage(), &[REVOKED, &record.serial_number].concat()).await?;
    let time = revocation.map_or(0, |it| it.revocation_time);
    let mut shown = object(json!(record));
    shown.insert("revocation_time".to_owned(), time.into());
    Ok(data(shown))
}

pub(super) const TIDY: Periodic = Periodic {
    interval: Duration::from_secs(3600),
    start: || Step::transaction(start_tidy),
};

/// A clock that is days ahead must not delete the revocations of valid certificates. So each round
/// goes by a time that is only some hours later than the last round's.
async fn start_tidy(storage: Arc<dyn Storage>, now: SystemTime) -> Result<Vec<Step>, VaultError> {
    const ADVANCE_SECONDS_MAX: u64 = 4 * 3600;
    let (now, first, mut folders) = (unix_seconds(now), Page::after("", 1), Vec::new());
    for folder in [RECORDS, REVOKED] {
        folders.extend(
            storage
                .list_page(folder, &first)
                .await?
                .first()
                .map(|_| folder),
        );
    }
    let last = storage.get(TIDIED).await?;
    let last = last.and_then(|it| serde_json::from_slice::<u64>(&it).ok());
    storage.begin_removal();
    if folders.is_empty() {
        last.inspect(|_| storage.delete(TIDIED));
        return Ok(Vec::new());
    }
    let time = last.map_or(now, |it| it.saturating_add(ADVANCE_SECONDS_MAX).min(now));
    storage.put(TIDIED, time.to_string().as_bytes());
    let folders = folders.into_iter().filter(|_| last.is_some());
    Ok(folders
        .map(|folder| tidy(folder, String::new(), time))
        .collect())
}

/// Deletes the entries of one page of `folder` that had expired long before `time`.
fn tidy(folder: &'static str, after: String, time: u64) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, _| {
        let page = Page::after(&after, ENTRIES_PER_STEP);
        let (mut names, mut has_deleted) = (storage.list_page(folder, &page).await?, false);
        for name in &names {
            // A revocation has the same field for the expiry. An entry that does not parse stays.
            let path = format!("{folder}{name}");
            let Ok(Some(record)) = Record::get(&*storage, &path).await else {
                continue;
            };
            if record.valid_before.saturating_add(RETENTION_SECONDS) < time {
                let keys = if folder == RECORDS {
                    record.keys().into()
                } else {
                    vec![path]
                };
                keys.iter().for_each(|key| storage.delete(key));
                has_deleted = true;
            }
        }
        if has_deleted && folder == REVOKED {
            krl::note_change(&*storage);
        }
        storage.begin_removal();
        Ok(Vec::from_iter(
            names.pop().map(|last| tidy(folder, last, time)),
        ))
    })
}
