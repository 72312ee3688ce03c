//! Opens a snapshot with key shares and without a server, to rehearse an import.

use std::fs::File;
use std::sync::Arc;

use serde_json::Value;
use zeroize::Zeroizing;

use super::archived::{Archived, OpeningEntries};
use super::due_times::encoded;
use crate::barrier::UnsealKey;
use crate::logical::bad;
use crate::physical::Reader as _;
use crate::seal::combine;
use crate::snapshot::archive::ArchiveReader;
use crate::vault::auto_seal::Seals;
use crate::vault::mounts::Table;
use crate::vault::seal::{decode_share, open_keyring};
use crate::vault::storage::{Session, Unsealed};
use crate::vault::system::unsupported;
use crate::vault::{Result, blocking};

/// What [`survey_snapshot`] finds.
pub struct Survey {
    /// It has Vault's mount tables rather than OpenBao's.
    pub is_from_vault: bool,
    /// As in a dry run; `Null` without shares, or if the tables and policies are too large.
    pub unsupported: Value,
    /// Reads its entries.
    pub archive: ArchiveReader,
    /// The entries that open it, for [`read_due_times`](crate::vault::read_due_times).
    pub opening: Value,
}

/// Verifies an archive, and that `shares` open it unless there are none.
pub async fn survey_snapshot(file: File, shares: &[Zeroizing<String>]) -> Result<Survey> {
    let archived = blocking(move || Archived::verify(file, &Arc::default())).await?;
    let table = match &archived.metadata {
        Some(entries) => entries.value(Table::Secret.legacy_path()).await?,
        None => None,
    };
    let mut survey = Survey {
        is_from_vault: table.is_some(),
        unsupported: Value::Null,
        archive: archived.archive,
        opening: encoded(&archived.opening),
    };
    if shares.is_empty() {
        return Ok(survey);
    }
    let keys = open_with_shares(&archived.opening, shares).await?;
    if let Some(entries) = archived.metadata {
        let report = unsupported::report(&Session::new(entries, Arc::new(keys))).await?;
        survey.unsupported = serde_json::to_value(report).expect("plain fields always encode");
    }
    Ok(survey)
}

pub(super) async fn open_with_shares(
    entries: &OpeningEntries,
    shares: &[Zeroizing<String>],
) -> Result<Unsealed> {
    let shares = shares.iter().map(|share| decode_share(share));
    let mut shares = shares.collect::<Result<Vec<_>>>()?;
    let combined = match shares.len() {
        1 => shares.pop(),
        _ => combine(&shares).ok(),
    };
    let opening = async {
        let key = UnsealKey::from_slice(&combined?).ok()?;
        let root_key = key.open_root_key(entries.sealed_root_key()).ok()?;
        let seals = Seals::default();
        let opened = open_keyring(entries, &root_key, key, &seals);
        opened.await.ok()
    };
    match opening.await {
        Some(keys) => Ok(keys),
        None => bad("these unseal keys do not open the source's snapshot"),
    }
}
