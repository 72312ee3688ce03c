//! The table files of a snapshot folder: naming, opening and removing them.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Summary, Table};
use crate::disk::{Disk, DiskResult, File};
use crate::snapshot::SnapshotError;
use crate::snapshot::temporary::TemporaryFile;

const PREFIX: &str = "table-";
const SUFFIX: &str = ".tbl";
/// An empty file. It records that every member supported tables when this node first needed them.
const MARKER: &str = "tables-enabled";

/// Keeps every table open until nothing else uses it. So only [`Self::remove_unused`] ever unmaps
/// and frees a file, and never the Raft thread or a request that drops a view.
pub(in crate::snapshot) struct TableFiles {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By id; `None` for a file that no manifest has named yet.
    tables: BTreeMap<u64, Option<Arc<Table>>>,
    last_id: u64,
    is_enabled: bool,
}

impl TableFiles {
    pub fn new(disk: Arc<dyn Disk>, folder: &Path) -> Self {
        Self {
            disk,
            folder: folder.to_owned(),
            state: Mutex::default(),
        }
    }

    /// Notes a name that was found at startup. `false` if it is another kind of file.
    pub fn take_in(&self, name: &str) -> bool {
        let mut state = self.state();
        state.is_enabled |= name == MARKER;
        let id = name
            .strip_prefix(PREFIX)
            .and_then(|it| it.strip_suffix(SUFFIX));
        let Some(id) = id.and_then(|id| id.parse().ok()) else {
            return name == MARKER;
        };
        state.last_id = state.last_id.max(id);
        state.tables.entry(id).or_default();
        true
    }

    pub fn is_enabled(&self) -> bool {
        self.state().is_enabled
    }

    /// Creates the marker.
    pub fn enable(&self) -> DiskResult<()> {
        if self.is_enabled() {
            return Ok(());
        }
        match self.disk.create(&self.marker()) {
            Err(error) if !self.disk.exists(&self.marker())? => return Err(error),
            _ => self.disk.sync_dir(&self.folder)?,
        }
        self.state().is_enabled = true;
        Ok(())
    }

    pub fn marker(&self) -> PathBuf {
        self.folder.join(MARKER)
    }

    /// Opens the table that a manifest names, unless it is open already.
    pub fn open(&self, summary: Summary) -> Result<Arc<Table>, SnapshotError> {
        let path = self.path(summary.id);
        let known = self.state().tables.get(&summary.id).cloned().flatten();
        match known {
            Some(table) if table.summary == summary => return Ok(table),
            None if self.disk.exists(&path).map_err(SnapshotError::Disk)? => {}
            _ => {
                let (offset, reason) = (0, "the table is missing");
                return Err(SnapshotError::Damaged {
                    path,
                    offset,
                    reason,
                });
            }
        }
        let file = self.disk.open_mapped(&path).map_err(SnapshotError::Disk)?;
        let table = Arc::new(Table::open(file, &path, summary)?);
        let mut state = self.state();
        Ok(Arc::clone(
            state
                .tables
                .entry(summary.id)
                .or_default()
                .get_or_insert(table),
        ))
    }

    /// All open tables, in the order of their ids.
    pub fn all(&self) -> Vec<Arc<Table>> {
        self.state().tables.values().flatten().cloned().collect()
    }

    /// The length of all tables, and of the files that are being written.
    pub fn bytes(&self) -> u64 {
        let names = self.disk.list(&self.folder).unwrap_or_default();
        let names = names.iter().filter(|name| name.starts_with(PREFIX));
        let length = |name| self.disk.open(&self.folder.join(name)).ok()?.length().ok();
        names.filter_map(length).sum()
    }

    /// Removes the tables that no manifest, view, merge or transfer uses.
    pub fn remove_unused(&self) -> DiskResult<()> {
        let unused = |(id, table): (&u64, &Option<Arc<Table>>)| {
            let users = table.as_ref().map_or(1, Arc::strong_count);
            (users == 1).then_some(*id)
        };
        let mut state = self.state();
        let ids: Vec<u64> = state.tables.iter().filter_map(unused).collect();
        let closed: Vec<_> = ids.iter().map(|id| state.tables.remove(id)).collect();
        drop(state);
        drop(closed);
        for (removed, id) in ids.iter().enumerate() {
            // No crash may bring back a manifest that names it.
            let synced = self.disk.sync_dir(&self.folder);
            if let Err(error) = synced.and_then(|()| self.disk.remove(&self.path(*id)))
                && error.source.kind() != ErrorKind::NotFound
            {
                self.state()
                    .tables
                    .extend(ids[removed..].iter().map(|id| (*id, None)));
                return Err(error);
            }
        }
        Ok(())
    }

    /// A new id, its temporary file, and a second handle to read that back.
    pub(super) fn create(&self) -> Result<(u64, TemporaryFile, Box<dyn File>), SnapshotError> {
        let id = {
            let mut state = self.state();
            state.last_id = state.last_id.wrapping_add(1);
            state.last_id
        };
        let path = self.path(id).with_extension("tmp");
        let file = TemporaryFile::create(Arc::clone(&self.disk), path)?;
        let reader = self.disk.open(file.path()).map_err(SnapshotError::Disk)?;
        Ok((id, file, reader))
    }

    /// Makes the table's name durable, which it must be before a manifest names it.
    pub(super) fn publish(
        &self,
        file: TemporaryFile,
        summary: Summary,
    ) -> Result<Arc<Table>, SnapshotError> {
        file.rename(&self.path(summary.id))?;
        let synced = self.disk.sync_dir(&self.folder);
        let table = synced
            .map_err(SnapshotError::Disk)
            .and_then(|()| self.open(summary));
        self.state().tables.entry(summary.id).or_default();
        table
    }

    fn path(&self, id: u64) -> PathBuf {
        self.folder.join(format!("{PREFIX}{id:012}{SUFFIX}"))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
