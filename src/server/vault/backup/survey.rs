//! Opens a snapshot with key shares and without a server, to rehearse an import.

use std::fs::File;
use std::sync::Arc;

use serde_json::Value;
use zeroize::Zeroizing;

use super::archived::Archived;
use crate::barrier::UnsealKey;
use crate::logical::bad;
use crate::physical::Reader as _;
use crate::seal::combine;
use crate::vault::auto_seal::Seals;
use crate::vault::mounts::Table;
use crate::vault::seal::{decode_share, open_keyring};
use crate::vault::storage::Session;
use crate::vault::system::unsupported;
use crate::vault::{Result, blocking};

/// What [`survey_snapshot`] finds.
pub struct Survey {
    /// It has Vault's mount tables rather than OpenBao's.
    pub is_from_vault: bool,
    /// As in a dry run; `Null` without shares, or if the tables and policies are too large.
    pub unsupported: Value,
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
    };
    let shares = shares.iter().map(|share| decode_share(share));
    let mut shares = shares.collect::<Result<Vec<_>>>()?;
    let combined = match shares.len() {
        0 => return Ok(survey),
        1 => shares.pop(),
        _ => combine(&shares).ok(),
    };
    let opening = async {
        let key = UnsealKey::from_slice(&combined?).ok()?;
        let root_key = key.open_root_key(archived.opening.sealed_root_key()).ok()?;
        let seals = Seals::default();
        let opened = open_keyring(&archived.opening, &root_key, key, &seals);
        opened.await.ok()
    };
    let Some(keys) = opening.await else {
        return bad("these unseal keys do not open the source's snapshot");
    };
    if let Some(entries) = archived.metadata {
        let report = unsupported::report(&Session::new(entries, Arc::new(keys))).await?;
        survey.unsupported = serde_json::to_value(report).expect("plain fields always encode");
    }
    Ok(survey)
}
