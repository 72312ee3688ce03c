//! Reads the mount tables of a view, starting from the last ones that the node read.

use std::sync::{Arc, Mutex};

use super::changes::Changes;
use super::{MountEntry, MountTable, StoredMount, Table, legacy_tables, unserved};
use crate::vault::storage::{Session, malformed};
use crate::vault::{Result, lock};

#[derive(Default)]
pub(crate) struct MountCache {
    newest: Mutex<Option<Arc<MountTable>>>,
    /// Held while a request reads every mount, so that concurrent ones reuse its result.
    loading: tokio::sync::Mutex<()>,
}

impl MountTable {
    /// The tables in the session's view.
    pub(crate) async fn read(session: &Session) -> Result<Arc<Self>> {
        let held = lock(&session.cache::<MountCache>().newest).clone();
        match held {
            Some(held) if held.is_current(session).await? => Ok(held),
            _ => Box::pin(Self::reread(session)).await,
        }
    }

    pub(super) async fn is_current(&self, session: &Session) -> Result<bool> {
        if self.validated.covers(&*session.reader) {
            return Ok(true);
        }
        let Some(fence) = self.at("sys/").filter(|_| !self.is_legacy) else {
            return Ok(false);
        };
        let stored = session.stored(&fence.storage_path).await?;
        let is_current = self.restore_epoch == session.reader.restore_epoch()
            && stored.as_ref() == Some(&fence.stored);
        Ok(self.validated.record(&*session.reader, is_current))
    }

    /// The mounts that were added or changed after `earlier`, if that is known.
    pub(super) fn changed_since(&self, earlier: &Self) -> Option<Vec<&Arc<StoredMount>>> {
        let paths = self.changes.since(&earlier.changes)?;
        let mounts = paths.iter().filter_map(|path| self.stored_at.get(*path));
        (!earlier.is_legacy && self.restore_epoch == earlier.restore_epoch)
            .then(|| mounts.collect())
    }

    async fn reread(session: &Session) -> Result<Arc<Self>> {
        if let Some(table) = Self::update(session).await? {
            return Ok(table);
        }
        let _turn = session.cache::<MountCache>().loading.lock().await;
        match Self::update(session).await? {
            Some(table) => Ok(table),
            None => Ok(Self::load(session).await?.keep(session)),
        }
    }

    /// Rereads the mounts that differ between the cached tables and the view, which may be
    /// the older of the two. `None` if it is not known which those are.
    async fn update(session: &Session) -> Result<Option<Arc<Self>>> {
        let Some(held) = lock(&session.cache::<MountCache>().newest).clone() else {
            return Ok(None);
        };
        if held.is_current(session).await? {
            return Ok(Some(held));
        }
        // In restored data one mount may hide another at the same path.
        let is_usable = !held.is_legacy
            && held.mounts.len() == held.stored_at.len()
            && held.restore_epoch == session.reader.restore_epoch();
        let Some(system) = held.at("sys/").filter(|_| is_usable) else {
            return Ok(None);
        };
        let Some(fence) = session.stored(&system.storage_path).await? else {
            return Ok(None);
        };
        let changes = Changes::read(session, &fence).await?;
        let newer = changes.since(&held.changes);
        let is_newer = newer.is_some();
        let Some(mut paths) = newer.or_else(|| held.changes.since(&changes)) else {
            return Ok(None);
        };
        paths.push(&system.storage_path);
        let mut tables = Self::clone(&held);
        paths.iter().for_each(|path| tables.remove(path));
        for path in paths {
            let is_home = |table: &Table| path.starts_with(table.prefix());
            let Some(table) = Table::ALL.into_iter().find(is_home) else {
                return Ok(None);
            };
            tables.read_mount(session, table, path, Some(&held)).await?;
        }
        tables.changes = changes;
        Ok(Some(match is_newer {
            true => tables.keep(session),
            false => Arc::new(tables),
        }))
    }

    async fn load(session: &Session) -> Result<Self> {
        let restore_epoch = session.reader.restore_epoch();
        let held = lock(&session.cache::<MountCache>().newest).clone();
        let mut tables = Self {
            restore_epoch,
            namespaces: unserved::namespaces(session).await?.into(),
            ..Self::default()
        };
        for table in Table::ALL {
            if let Some(stored) = session.stored(table.legacy_path()).await? {
                tables.is_legacy = true;
                for entry in legacy_tables::mounts(session, table).await? {
                    tables.insert(Arc::new(StoredMount {
                        entry,
                        storage_path: table.legacy_path().to_owned(),
                        stored: stored.clone(),
                    }));
                }
                continue;
            }
            for name in session.reader.list(table.prefix()).await? {
                let path = format!("{}{name}", table.prefix());
                tables
                    .read_mount(session, table, &path, held.as_deref())
                    .await?;
                tokio::task::consume_budget().await;
            }
        }
        if let Some(system) = tables.at("sys/") {
            tables.changes = Changes::read(session, &system.stored).await?;
        }
        Ok(tables)
    }

    /// Adds the mount stored at `path`, if there is one. It is parsed unless `known` has it.
    async fn read_mount(
        &mut self,
        session: &Session,
        table: Table,
        path: &str,
        known: Option<&Self>,
    ) -> Result<()> {
        let Some(stored) = session.stored(path).await? else {
            return Ok(());
        };
        let known = known.and_then(|known| known.stored_at.get(path));
        if let Some(mount) = known.filter(|mount| mount.stored == stored) {
            self.insert(Arc::clone(mount));
            return Ok(());
        }
        let entry = serde_json::from_slice(&session.decrypt(path, &stored)?)
            .ok()
            .and_then(|fields| MountEntry::of(table, fields))
            .ok_or_else(|| malformed(path))?;
        self.insert(Arc::new(StoredMount {
            entry,
            storage_path: path.to_owned(),
            stored,
        }));
        Ok(())
    }

    fn insert(&mut self, mount: Arc<StoredMount>) {
        if !mount.entry.is_in_root_namespace() {
            return;
        }
        let path = mount.entry.api_path();
        self.path_bytes_max = self.path_bytes_max.max(path.len());
        self.accessors
            .insert((mount.entry.accessor().to_owned(), path.clone()));
        self.stored_at
            .insert(mount.storage_path.clone(), Arc::clone(&mount));
        self.mounts.insert(path, mount);
    }

    fn remove(&mut self, storage_path: &str) {
        if let Some(mount) = self.stored_at.remove(storage_path) {
            let path = mount.entry.api_path();
            self.mounts.remove(&path);
            self.accessors
                .remove(&(mount.entry.accessor().to_owned(), path));
        }
    }

    fn keep(self, session: &Session) -> Arc<Self> {
        let tables = Arc::new(self);
        *lock(&session.cache::<MountCache>().newest) = Some(Arc::clone(&tables));
        tables
    }
}
