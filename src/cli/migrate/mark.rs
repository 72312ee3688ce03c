//! `core/migration`: the entry by which a storage says that a migration is under
//! way. OpenBao has it in the source and starts no server on it; here the
//! destination has it as well, with how far the copy is.
//!
//! ```text
//! {"start": RFC 3339, "id": random, "copy": {"source", "from", "tally", "copied", "copied_bytes", "after"}}
//! ```

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use super::tally::Tally;
pub(super) use crate::vault::MIGRATION as MARK_KEY;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// When the migration began.
    pub start: String,
    /// The same at both ends; empty if another program wrote it.
    #[serde(default)]
    pub id: String,
    /// Only at the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<Progress>,
}

/// How far a copy is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Where its source is.
    pub source: String,
    /// First key that was to be copied.
    pub from: String,
    /// What the source held. `None`: this copy is to be begun anew.
    pub tally: Option<Tally>,
    /// Entries up to `after`.
    pub copied: u64,
    /// Their bytes.
    pub copied_bytes: u64,
    /// Everything up to this key is here, in the order of the source.
    pub after: Option<String>,
}

impl Mark {
    /// Reads what is stored.
    ///
    /// # Errors
    /// It is no such entry.
    pub fn parse(stored: &[u8]) -> anyhow::Result<Self> {
        serde_json::from_slice(stored)
            .map_err(|_| anyhow::anyhow!("{MARK_KEY} in storage is not a valid migration marker"))
    }

    /// As it is stored.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain fields always encode")
    }

    /// What the source's end of it says.
    pub fn without_copy(&self) -> Self {
        Self {
            copy: None,
            ..self.clone()
        }
    }
}

/// Refuses a source that another migration has locked, or that is half a copy.
///
/// # Errors
/// It is.
pub(super) fn check_source(found: Option<&Mark>, own_id: Option<&str>) -> anyhow::Result<()> {
    let Some(mark) = found else { return Ok(()) };
    ensure!(
        mark.copy.is_none(),
        "storage_source is itself an unfinished copy (started {})",
        mark.start
    );
    ensure!(
        !mark.id.is_empty() && own_id == Some(mark.id.as_str()),
        "storage migration in progress (started: {}); if it was abandoned, release the lock with \
         -reset",
        mark.start
    );
    Ok(())
}
