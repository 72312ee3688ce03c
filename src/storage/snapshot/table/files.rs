//! The table files of a snapshot folder: naming, opening and removing them.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::mirror::{self, Mirror};
use super::output::PageOutput;
use super::{Summary, Table};
use crate::disk::{Disk, DiskResult};
use crate::snapshot::SnapshotError;
use crate::snapshot::temporary::TemporaryFile;

const PREFIX: &str = "table-";
const SUFFIX: &str = ".tbl";
const MIRROR_SUFFIX: &str = ".keys";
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
            .and_then(|it| it.strip_suffix(SUFFIX).or(it.strip_suffix(MIRROR_SUFFIX)));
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
        let [path, mirror_path] = self.paths(summary.id);
        let damaged = |reason| SnapshotError::Damaged {
            path: path.clone(),
            offset: 0,
            reason,
        };
        if !summary.is_plausible() {
            return Err(damaged("the manifest's entry for the table is malformed"));
        }
        let known = self.state().tables.get(&summary.id).cloned().flatten();
        match known {
            Some(table) if table.summary == summary => return Ok(table),
            Some(_) => return Err(damaged("another table has this name")),
            None => {}
        }
        let open = |path| match self.disk.exists(path)? {
            true => (self.disk.open_mapped(path)).and_then(|it| it.length().map(|n| Some((it, n)))),
            false => Ok(None),
        };
        let [file, copy] = [&path, &mirror_path].map(|it| open(it).map_err(SnapshotError::Disk));
        let copy = copy?.map_or(Ok(None), |it| Mirror::open(it, &mirror_path, summary))?;
        let table = Arc::new(Table::open(file?, copy, &path, summary)?);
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

    /// Notes a flaw in each open table whose file or mirror is gone.
    pub fn check_names(&self) -> DiskResult<()> {
        let (tables, names) = (self.all(), self.disk.list(&self.folder)?);
        tables.iter().for_each(|table| table.check_names(&names));
        Ok(())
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
            let remove = |path: &PathBuf| match self.disk.remove(path) {
                Err(error) if error.source.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed,
            };
            if let Err(error) = synced.and_then(|()| self.paths(*id).iter().try_for_each(remove)) {
                self.state()
                    .tables
                    .extend(ids[removed..].iter().map(|id| (*id, None)));
                return Err(error);
            }
        }
        Ok(())
    }

    /// Moves the files of all tables to `folder`. Those that are open stay readable.
    pub fn move_all(&self, folder: &Path) -> DiskResult<()> {
        let tables = std::mem::take(&mut self.state().tables);
        for path in tables.keys().flat_map(|id| self.paths(*id)) {
            if let Some(name) = path.file_name()
                && self.disk.exists(&path)?
            {
                self.disk.rename(&path, &folder.join(name))?;
            }
        }
        Ok(())
    }

    /// A new id, and the temporary files of its table and its mirror.
    pub(super) fn create(&self) -> Result<(u64, PageOutput, PageOutput), SnapshotError> {
        let id = {
            let mut state = self.state();
            // A stray file's name can make the ids wrap around.
            loop {
                state.last_id = state.last_id.wrapping_add(1);
                if !state.tables.contains_key(&state.last_id) {
                    break state.last_id;
                }
            }
        };
        let create = |mut path: PathBuf, page_id| {
            path.as_mut_os_string().push(".tmp");
            let file = TemporaryFile::create(Arc::clone(&self.disk), path)?;
            let reader = self.disk.open(file.path()).map_err(SnapshotError::Disk)?;
            Ok(PageOutput::new(file, reader, page_id))
        };
        let [table, copy] = self.paths(id);
        Ok((id, create(table, id)?, create(copy, mirror::page_id(id))?))
    }

    /// Makes the names durable, which they must be before a manifest names the table.
    pub(super) fn publish(
        &self,
        table: TemporaryFile,
        mirror: TemporaryFile,
        summary: Summary,
    ) -> Result<Arc<Table>, SnapshotError> {
        let [path, mirror_path] = self.paths(summary.id);
        let table = (mirror.rename(&mirror_path))
            .and_then(|()| table.rename(&path))
            .and_then(|()| {
                self.disk
                    .sync_dir(&self.folder)
                    .map_err(SnapshotError::Disk)
            })
            .and_then(|()| self.open(summary));
        self.state().tables.entry(summary.id).or_default();
        table
    }

    fn paths(&self, id: u64) -> [PathBuf; 2] {
        [SUFFIX, MIRROR_SUFFIX].map(|suffix| self.folder.join(format!("{PREFIX}{id:012}{suffix}")))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
