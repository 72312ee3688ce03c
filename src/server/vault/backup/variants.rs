//! The snapshots that the query of `GET sys/storage/raft/snapshot` selects: an earlier state, and
//! Vault's format.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::Backups;
use super::archived::OpeningEntries;
use super::auto_snapshots::Point;
use super::overlay::Overlay;
use super::snapshots::{Captured, SnapshotSource};
use crate::logical::bad;
use crate::vault::auto_seal::ArchiveSeal;
use crate::vault::mounts::{MountTable, Table};
use crate::vault::storage::seal_config::read_seal_config;
use crate::vault::storage::{Session, Unsealed, malformed};
use crate::vault::{Result, blocking};

/// What a client asks for, beyond an ordinary snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotVariant {
    /// `None` for the current state.
    pub point: Option<Point>,
    /// Store the mount tables as Vault reads them.
    pub is_for_vault: bool,
    /// Put placeholders for lost entries.
    pub is_partial: bool,
}

impl SnapshotVariant {
    /// Reads `at`, `index`, `format` and `partial`.
    pub fn parse(query: &BTreeMap<String, String>) -> Result<Self> {
        let field = |name| query.get(name).map(String::as_str);
        Ok(Self {
            point: Point::parse(field("at"), field("index"))?,
            is_partial: match field("partial") {
                None | Some("false") => false,
                Some("true") if field("at").or(field("index")).or(field("format")).is_none() => {
                    true
                }
                Some(_) => {
                    return bad("partial must be true or false, and excludes at, index and format");
                }
            },
            is_for_vault: match field("format") {
                None | Some("holdfast" | "openbao") => false,
                Some("vault") => true,
                Some(_) => return bad("format must be holdfast, openbao or vault"),
            },
        })
    }
}

impl Backups {
    /// Returns the snapshot and its log index.
    pub(crate) async fn save_variant(
        &self,
        session: &Session,
        variant: SnapshotVariant,
    ) -> Result<(SnapshotSource, u64)> {
        self.storage.log()?;
        let current_seal = self.seal.archive_seal(session).await?;
        let mut captured = match variant.point {
            Some(point) => self.schedules.state_at(point).await?,
            None if variant.is_partial => Captured::partial(&self.storage).await?,
            None => Captured::from(&self.storage).await?,
        };
        let entries = Arc::clone(&captured.source.entries);
        let core = blocking(move || Ok(OpeningEntries::with_mounts(entries()))).await?;
        let held = self.storage.session().await?.unsealed;
        let opened = self.seal.reopen_or_unwrap(&held, &core).await.ok();
        let then = opened.map(|keys| Session::new(Arc::new(core), Arc::new(keys)));
        // Under the current seal, a restore without `force` must not bring back retired key shares.
        let seal = match (variant.point, &then) {
            _ if variant.is_partial => ArchiveSeal::Partial(self.backend.local()),
            (None, _) => current_seal,
            (_, Some(then)) if keeps_shares(&held, then).await? => current_seal,
            (_, Some(then)) => self.seal.archive_seal(then).await.unwrap_or_default(),
            (_, None) => ArchiveSeal::None,
        };
        if matches!(seal, ArchiveSeal::None) {
            tracing::warn!(
                index = captured.source.index,
                "the seal of that time is not available, so its snapshot restores only with force"
            );
        }
        if variant.is_for_vault {
            let Some(then) = then else {
                return bad(
                    "the current keys do not open that state, so it cannot be converted: restore \
                     it first, then save with format=vault",
                );
            };
            let tables = vault_tables(&then).await?;
            let mut overlay = Overlay::new(&self.scratch, usize::MAX)?;
            let writing = move || overlay.write(tables.into_iter()).map(|()| overlay);
            captured = blocking(writing).await?.over(captured);
        }
        let index = captured.source.index;
        Ok((SnapshotSource::new(captured, seal), index))
    }
}

/// Whether a restore of `then` without `force` keeps the cluster's present seal and shares.
pub(super) async fn keeps_shares(held: &Unsealed, then: &Session) -> Result<bool> {
    let is_own = (held.barrier.keyring()).shares_key_with(then.unsealed.barrier.keyring(), 1);
    Ok(is_own && read_seal_config(then).await?.is_auto())
}

/// The writes that replace one entry per mount with Vault's four tables.
async fn vault_tables(session: &Session) -> Result<Vec<(String, Option<Vec<u8>>)>> {
    let (mounts, mut writes) = (MountTable::read(session).await?, Vec::new());
    for table in Table::ALL {
        for name in session.reader.list(table.prefix()).await? {
            writes.push((format!("{}{name}", table.prefix()), None));
        }
        let entries = mounts.all().map(|mount| &mount.entry);
        let entries: Vec<Value> = (entries.filter(|entry| entry.table == table))
            .map(|entry| serde_json::from_slice(&entry.to_json()))
            .collect::<Result<_, _>>()
            .map_err(|_| malformed(table.prefix()))?;
        let kind = if table.is_auth() { "auth" } else { "mounts" };
        let json = Zeroizing::new(json!({"type": kind, "entries": entries}).to_string());
        let (path, barrier) = (table.legacy_path(), &session.unsealed.barrier);
        writes.push((
            path.to_owned(),
            Some(barrier.encrypt(path, json.as_bytes())),
        ));
    }
    Ok(writes)
}
