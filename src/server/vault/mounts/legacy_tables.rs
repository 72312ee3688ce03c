//! Vault's mount tables: all mounts of a table in one compressed entry.
//!
//! Every node reads them as they are. The active node converts them to one entry per
//! mount, as OpenBao does. A legacy table stays authoritative until the last
//! transaction of its conversion deletes it, so a crash half way changes nothing.

use serde::Deserialize;
use serde_json::{Map, Value};

use super::{MountEntry, Table};
use crate::vault::Result;
use crate::vault::storage::{Committed, Session, Storage, malformed};

/// The entries of the single-entry table at `path`. Audit tables have this form too.
pub(crate) async fn entries(session: &Session, path: &str) -> Result<Vec<Map<String, Value>>> {
    #[derive(Deserialize)]
    struct Stored {
        entries: Option<Vec<Map<String, Value>>>,
    }
    let Some(json) = session.decompressed(path).await? else {
        return Ok(Vec::new());
    };
    let table: Stored = serde_json::from_slice(&json).map_err(|_| malformed(path))?;
    Ok(table.entries.unwrap_or_default())
}

pub(crate) async fn mounts(session: &Session, table: Table) -> Result<Vec<MountEntry>> {
    let path = table.legacy_path();
    let mount = |fields| MountEntry::of(table, fields).ok_or_else(|| malformed(path));
    entries(session, path)
        .await?
        .into_iter()
        .map(mount)
        .collect()
}

/// Converts the legacy tables that `session` shows. It stops at a conflict, so the
/// caller reads the tables again.
pub(crate) async fn convert_legacy_tables(storage: &Storage, session: &Session) -> Result<()> {
    for table in Table::ALL {
        let path = table.legacy_path();
        let Some(stored) = session.stored(path).await? else {
            continue;
        };
        let mut batch = session.batch();
        let mounts = mounts(session, table).await?;
        for name in session.reader.list(table.prefix()).await? {
            if mounts.iter().all(|mount| mount.uuid() != name) {
                batch.delete(&format!("{}{name}", table.prefix()));
            }
        }
        for mount in mounts {
            if batch.is_large() {
                batch.expect(path, Some(&stored));
                if storage.commit(batch).await? == Committed::Conflict {
                    return Ok(());
                }
                batch = session.batch();
            }
            batch.put(&mount.storage_path(), &mount.to_json());
        }
        batch.expect(path, Some(&stored));
        batch.delete(path);
        storage.commit(batch).await?;
    }
    Ok(())
}
