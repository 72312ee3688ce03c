//! The folder that holds the snapshot files.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};

use crate::disk::{BlockBuffer, Disk, File};
use crate::sync::{Mutex, MutexGuard};
use crate::types::{ClusterId, LogIndex, SnapshotMeta, StateHeader, Term};

use super::export::Export;
use super::format::{Header, VERSION_OF_MANIFESTS};
use super::manifest::Manifest;
use super::output::Output;
use super::pace::{LogWrites, Pace};
use super::reader::meta_of;
use super::receiver::{SnapshotReceiver, StagedSnapshot};
use super::table::TableFiles;
use super::temporary::TemporaryFile;
use super::{SnapshotError, SnapshotInfo, SnapshotReader, SnapshotWriter};

/// A folder of snapshot files. Clones share it; any thread may use it, and
/// every method that touches files blocks.
#[derive(Clone)]
pub struct SnapshotDirectory {
    shared: Arc<Shared>,
}

struct Shared {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Never held while the disk is asked, because the Raft loop and requests read it.
    contents: Mutex<Contents>,
    /// Held while a listed file is opened or renamed. It is taken before `contents`.
    names: Mutex<()>,
    tables: TableFiles,
    /// Numbers temporary files.
    temporary_count: AtomicU64,
}

#[derive(Default)]
struct Contents {
    /// Ascending by index and term.
    snapshots: Vec<Listed>,
    broken: Vec<BrokenSnapshot>,
    published_count: u64,
    /// Length of the file of a pruned snapshot, if there is one to write the next
    /// one over.
    used: Option<u64>,
    /// The file last begun; gone under this name once it is published or given up.
    begun: Option<PathBuf>,
    /// No snapshot was published since the last quarantine, so it may hold the only copy.
    may_need_quarantined: bool,
    /// Manifests that may be on disk without being listed. Their tables stay until a restart.
    in_doubt: Vec<Arc<Manifest>>,
}

struct Listed {
    info: SnapshotInfo,
    hold: Hold,
    /// `None` for a full snapshot.
    manifest: Option<Arc<Manifest>>,
}

/// A snapshot file's description, and its open tables if it is a manifest.
type Listing = (SnapshotInfo, Option<Arc<Manifest>>);

/// Shared by the list and all who read a file: it is written over only when
/// nobody else has it.
#[derive(Clone, Default)]
pub(super) struct Hold(Arc<()>);

/// A file that was found bad and set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenSnapshot {
    /// Where it is now.
    pub path: PathBuf,
    /// What was wrong; empty for one set aside before this start.
    pub reason: String,
}

impl SnapshotDirectory {
    /// Opens (or creates) the folder: removes unfinished files, lists the
    /// snapshots whose header and footer are sound, and sets the others aside
    /// under `.broken`.
    ///
    /// # Errors
    /// The disk failed, or a file is of a newer format: that one is neither
    /// read nor touched.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, SnapshotError> {
        disk.create_dir_all(path).map_err(SnapshotError::Disk)?;
        let directory = Self {
            shared: Arc::new(Shared {
                tables: TableFiles::new(Arc::clone(&disk), path),
                disk,
                path: path.to_owned(),
                contents: Mutex::default(),
                names: Mutex::default(),
                temporary_count: AtomicU64::new(0),
            }),
        };
        for name in directory.disk().list(path).map_err(SnapshotError::Disk)? {
            directory.take_in(&name)?;
        }
        let has_broken = !directory.broken().is_empty();
        directory.set_may_need_quarantined(has_broken);
        directory.sync()?;
        Ok(directory)
    }

    /// The snapshot with the highest index. Its header and footer were sound;
    /// reading it to the end verifies the rest.
    #[must_use]
    pub fn newest(&self) -> Option<SnapshotInfo> {
        let contents = self.contents();
        contents.snapshots.last().map(|last| last.info.clone())
    }

    /// The snapshot with the highest index that is sound to the last byte, as
    /// read from the disk. Bad ones above it are set aside.
    ///
    /// # Errors
    /// The disk failed, or its tables have lost entries.
    pub fn newest_verified(&self) -> Result<Option<SnapshotInfo>, SnapshotError> {
        while let Some(info) = self.newest() {
            match self.verify_listing(&info.path) {
                Ok(listing) => return check_entries(&listing).map(|()| Some(info)),
                Err(error) if error.is_about_content() => self.set_aside(&info, &error)?,
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// All snapshots, ascending by index.
    #[must_use]
    pub fn all(&self) -> Vec<SnapshotInfo> {
        let contents = self.contents();
        let infos = contents.snapshots.iter().map(|listed| listed.info.clone());
        infos.collect()
    }

    /// How many files were given their final name since the folder was opened:
    /// tells a new file from an old one of the same name.
    #[must_use]
    pub fn published_count(&self) -> u64 {
        self.contents().published_count
    }

    /// Room that the next snapshot has already, in bytes: the file of a pruned one,
    /// what is being written, and the tables that the newest snapshot does not need.
    #[must_use]
    pub fn allotted_bytes(&self) -> u64 {
        let (used, begun) = {
            let contents = self.contents();
            (contents.used, contents.begun.clone())
        };
        let begun = begun.and_then(|path| self.disk().open(&path).ok()?.length().ok());
        let newest = self.newest().and_then(|info| self.manifest(&info.path));
        let needed = newest.map_or(0, |it| it.tables().map(|table| table.file_bytes()).sum());
        let spare = match self.tables().is_enabled() {
            true => self.tables().bytes().saturating_sub(needed),
            false => 0,
        };
        used.unwrap_or(0) + begun.unwrap_or(0) + spare
    }

    /// Removes the file that is kept for the next snapshot: others lack the room.
    ///
    /// # Errors
    /// The disk failed.
    pub fn give_up_used(&self) -> Result<(), SnapshotError> {
        let _names = self.names();
        let used = self.contents().used.take();
        match used {
            Some(_) => self.remove_if_there(&self.used_path()),
            None => Ok(()),
        }
    }

    fn remove_if_there(&self, path: &Path) -> Result<(), SnapshotError> {
        match self.disk().exists(path).map_err(SnapshotError::Disk)? {
            true => self.disk().remove(path).map_err(SnapshotError::Disk),
            false => Ok(()),
        }
    }

    /// Files that were found bad, now or before.
    #[must_use]
    pub fn broken(&self) -> Vec<BrokenSnapshot> {
        self.contents().broken.clone()
    }

    /// What the files cover whose header is whole, the broken ones included.
    #[must_use]
    pub fn covers(&self) -> Vec<SnapshotMeta> {
        let (sound, broken) = (self.all(), self.broken());
        let mut all: Vec<SnapshotMeta> = sound.into_iter().map(|info| info.meta).collect();
        for file in broken {
            let opened = self.open_file(&file.path);
            let meta = opened.and_then(|(opened, _)| meta_of(opened.as_ref(), &file.path));
            all.extend(meta);
        }
        all
    }

    /// Begins to write a snapshot.
    ///
    /// # Errors
    /// The disk failed.
    pub fn writer(
        &self,
        cluster: ClusterId,
        meta: SnapshotMeta,
        state: StateHeader,
    ) -> Result<SnapshotWriter, SnapshotError> {
        let header = Header {
            cluster,
            meta,
            state,
        };
        let output = Output::here(self.disk(), self.used_or_new("write")?)?;
        SnapshotWriter::begin(self.clone(), output, Pace::unhindered(), header)
    }

    /// The same, but the file is written and read back on threads of its own,
    /// while the caller's encodes what follows. They leave the disk to the log as
    /// long as `log_writes` says that it writes.
    ///
    /// # Errors
    /// As of [`SnapshotDirectory::writer`].
    pub fn overlapped_writer(
        &self,
        cluster: ClusterId,
        meta: SnapshotMeta,
        state: StateHeader,
        log_writes: &LogWrites,
    ) -> Result<SnapshotWriter, SnapshotError> {
        let header = Header {
            cluster,
            meta,
            state,
        };
        let output = Output::beside(self.disk(), self.used_or_new("write")?, log_writes)?;
        let pace = Pace::beside(Arc::clone(log_writes));
        SnapshotWriter::begin(self.clone(), output, pace, header)
    }

    /// Opens a snapshot. The file stays readable while the reader lives, even
    /// when it is pruned meanwhile. For a manifest, the first call reads the whole state.
    ///
    /// # Errors
    /// The disk failed, or header or footer are damaged.
    pub fn reader(&self, info: &SnapshotInfo) -> Result<SnapshotReader, SnapshotError> {
        let (file, hold) = self.open_full(&info.path)?;
        Ok(SnapshotReader::open(file, &info.path)?.holding(hold))
    }

    /// Opens a snapshot for sending its bytes to another node. Stays readable
    /// as [`SnapshotDirectory::reader`] does.
    ///
    /// # Errors
    /// The disk failed.
    pub fn bytes(&self, info: &SnapshotInfo) -> Result<SnapshotBytes, SnapshotError> {
        let (file, hold) = self.open_full(&info.path)?;
        Ok(SnapshotBytes {
            file,
            length: info.bytes,
            _hold: hold,
        })
    }

    /// Reads a whole snapshot from the disk, past the cache.
    ///
    /// # Errors
    /// The first flaw, or a failing disk.
    pub fn verify(&self, info: &SnapshotInfo) -> Result<(), SnapshotError> {
        check_entries(&self.verify_listing(&info.path)?)
    }

    /// Begins to receive a snapshot of `expected_bytes` from another node.
    ///
    /// # Errors
    /// The disk failed.
    pub fn receiver(&self, expected_bytes: u64) -> Result<SnapshotReceiver, SnapshotError> {
        let file = self.used_or_new("receive")?;
        Ok(SnapshotReceiver::begin(self.clone(), file, expected_bytes))
    }

    /// Gives a received snapshot its final name, durably.
    ///
    /// # Errors
    /// The disk failed.
    pub fn publish(&self, staged: StagedSnapshot) -> Result<SnapshotInfo, SnapshotError> {
        self.publish_file(staged.file, staged.info)
    }

    /// Sets a snapshot aside whose reader reported damage.
    ///
    /// # Errors
    /// The disk failed.
    pub fn set_aside(
        &self,
        info: &SnapshotInfo,
        error: &SnapshotError,
    ) -> Result<(), SnapshotError> {
        let (names, mut contents) = (self.names(), self.contents());
        let mut listed = contents.snapshots.iter();
        let Some(position) = listed.position(|listed| listed.info == *info) else {
            // Pruned meanwhile, or another has its name.
            return Ok(());
        };
        contents.may_need_quarantined = true;
        contents.snapshots.remove(position);
        drop(contents);
        let broken = self.rename_broken(&info.path, error.to_string())?;
        self.contents().broken.push(broken);
        drop(names);
        self.sync()
    }

    /// Forgets all other files, quarantined ones too, and returns their paths.
    pub(super) fn unlist_except(&self, kept: &SnapshotInfo) -> Vec<PathBuf> {
        let (_names, mut contents) = (self.names(), self.contents());
        let mut paths = Vec::from_iter(contents.broken.drain(..).map(|it| it.path));
        let others = contents.snapshots.extract_if(.., |it| it.info != *kept);
        paths.extend(others.map(|it| it.info.path));
        paths
    }

    /// Reads the files that were set aside once more, and gives their names back to
    /// those that are wanted and sound after all. Whether there was one.
    ///
    /// # Errors
    /// The disk failed.
    pub fn reinstate(
        &self,
        is_wanted: impl Fn(&SnapshotInfo) -> bool,
    ) -> Result<bool, SnapshotError> {
        let mut is_found = false;
        for broken in self.broken() {
            let listing = self.read_listing(&broken.path).ok();
            let wanted = listing.filter(|(info, _)| is_wanted(info));
            let Some((mut info, manifest)) =
                wanted.and_then(|_| self.verify_listing(&broken.path).ok())
            else {
                continue;
            };
            info.path
                .set_file_name(file_name(info.meta.index, info.meta.term));
            let renamed = self.disk().rename(&broken.path, &info.path);
            renamed.map_err(SnapshotError::Disk)?;
            self.sync()?;
            tracing::warn!(path = %info.path.display(), "a quarantined snapshot now passes verification");
            self.contents().broken.retain(|it| it.path != broken.path);
            self.enlist(info, manifest);
            is_found = true;
        }
        Ok(is_found)
    }

    /// Removes all but the newest `keep` snapshots. One of their files is kept
    /// for the next snapshot, which then needs no new blocks; and to free that
    /// many at once can hold up every other write to the device.
    ///
    /// # Errors
    /// The disk failed.
    pub fn prune(&self, keep: usize) -> Result<(), SnapshotError> {
        self.prune_through(keep, LogIndex(u64::MAX))
    }

    pub(super) fn prune_through(
        &self,
        keep: usize,
        applied: LogIndex,
    ) -> Result<(), SnapshotError> {
        let (names, mut contents) = (self.names(), self.contents());
        let loaded = (contents.snapshots).partition_point(|it| it.info.meta.index <= applied);
        let count = loaded.min(contents.snapshots.len().saturating_sub(keep));
        let mut excess: Vec<Listed> = contents.snapshots.drain(..count).collect();
        let has_used = contents.used.is_some();
        drop(contents);
        if excess.is_empty() {
            return Ok(());
        }
        let is_reusable = |listed: &Listed| listed.hold.is_last() && listed.manifest.is_none();
        let unread = (0..excess.len()).filter(|&it| is_reusable(&excess[it]));
        let unread = unread.max_by_key(|&it| excess[it].info.bytes);
        if let Some(unread) = unread
            && !has_used
            && self.has_room(excess[unread].info.bytes)?
        {
            let Listed { info, .. } = excess.swap_remove(unread);
            // Still locked: nobody opened it since.
            let renamed = self.disk().rename(&info.path, &self.used_path());
            renamed.map_err(SnapshotError::Disk)?;
            self.contents().used = Some(info.bytes);
        }
        drop(names);
        // A manifest's tables stay in use until its file is gone.
        for Listed { info, .. } in &excess {
            self.remove_if_there(&info.path)?;
        }
        self.sync()
    }

    fn has_room(&self, bytes: u64) -> Result<bool, SnapshotError> {
        let free = self.disk().free_bytes(&self.shared.path);
        Ok(bytes <= free.map_err(SnapshotError::Disk)? / ROOM)
    }

    /// Reads a whole file from the disk, past the cache.
    pub(super) fn verify_file(&self, path: &Path) -> Result<SnapshotInfo, SnapshotError> {
        self.open_uncached(path)?.verify()
    }

    /// As [`Self::verify_file`], for a manifest too. Its tables may have lost entries.
    pub(super) fn verify_listing(&self, path: &Path) -> Result<Listing, SnapshotError> {
        let (info, manifest) = self.read_uncached_listing(path)?;
        match &manifest {
            Some(manifest) => manifest.check_tables()?,
            None => drop(self.verify_file(path)?),
        }
        Ok((info, manifest))
    }

    /// As [`Self::read_listing`], past the cache.
    pub(super) fn read_uncached_listing(&self, path: &Path) -> Result<Listing, SnapshotError> {
        let (file, _hold) = self.open_file(path)?;
        file.drop_cache().map_err(SnapshotError::Disk)?;
        self.read_listing(path)
    }

    /// Reads the header and footer of a full snapshot, or a manifest and its tables' indexes.
    pub(super) fn read_listing(&self, path: &Path) -> Result<Listing, SnapshotError> {
        match SnapshotReader::open(self.open_file(path)?.0, path) {
            Err(SnapshotError::Unsupported {
                version: VERSION_OF_MANIFESTS,
                ..
            }) => {
                let manifest = Manifest::read(&*self.open_file(path)?.0, path, self.tables())?;
                Ok((manifest.info(path), Some(manifest)))
            }
            reader => Ok((reader?.info().clone(), None)),
        }
    }

    /// As [`SnapshotDirectory::reader`], past the cache.
    pub(super) fn uncached_reader(
        &self,
        info: &SnapshotInfo,
    ) -> Result<SnapshotReader, SnapshotError> {
        self.open_uncached(&info.path)
    }

    fn open_uncached(&self, path: &Path) -> Result<SnapshotReader, SnapshotError> {
        let (file, hold) = self.open_file(path)?;
        file.drop_cache().map_err(SnapshotError::Disk)?;
        Ok(SnapshotReader::open(file, path)?.holding(hold))
    }

    /// Gives a verified file its final name, durably, and lists it.
    pub(super) fn publish_file(
        &self,
        file: TemporaryFile,
        info: SnapshotInfo,
    ) -> Result<SnapshotInfo, SnapshotError> {
        self.publish_listing(file, (info, None))
    }

    /// Writes, verifies and lists a manifest. It replaces a snapshot of the same position.
    pub(super) fn publish_manifest(&self, manifest: Arc<Manifest>) -> Result<(), SnapshotError> {
        let mut bytes = BlockBuffer::default();
        bytes.extend_from_slice(&manifest.encode());
        let mut output = Output::here(self.disk(), self.used_or_new("manifest")?)?;
        output.write(bytes)?;
        let file = output.finish()?;
        let info = manifest.info(file.path());
        self.publish_listing(file, (info, Some(manifest))).map(drop)
    }

    fn publish_listing(
        &self,
        file: TemporaryFile,
        (mut info, manifest): Listing,
    ) -> Result<SnapshotInfo, SnapshotError> {
        info.path = self
            .shared
            .path
            .join(file_name(info.meta.index, info.meta.term));
        let renamed = file.rename(&info.path).and_then(|()| self.sync());
        if let Err(error) = renamed {
            // The name may lead to either file now, and after a crash too.
            self.contents().in_doubt.extend(manifest);
            return Err(error);
        }
        self.enlist(info.clone(), manifest);
        let mut contents = self.contents();
        contents.published_count += 1;
        contents.may_need_quarantined = false;
        Ok(info)
    }

    /// The listed manifest at `path`.
    pub(super) fn manifest(&self, path: &Path) -> Option<Arc<Manifest>> {
        let contents = self.contents();
        let listed = contents.snapshots.iter().find(|it| it.info.path == path);
        listed?.manifest.clone()
    }

    /// All listed manifests, ascending by index.
    pub(super) fn manifests(&self) -> Vec<Arc<Manifest>> {
        let contents = self.contents();
        let listed = contents.snapshots.iter();
        listed.filter_map(|it| it.manifest.clone()).collect()
    }

    pub(super) fn tables(&self) -> &TableFiles {
        &self.shared.tables
    }

    pub(super) fn may_need_quarantined(&self) -> bool {
        self.contents().may_need_quarantined
    }

    pub(super) fn set_may_need_quarantined(&self, may_need: bool) {
        self.contents().may_need_quarantined = may_need;
    }

    /// Removes the quarantined files.
    pub(super) fn remove_broken(&self) -> Result<(), SnapshotError> {
        for broken in self.broken() {
            self.remove_if_there(&broken.path)?;
            self.contents().broken.retain(|it| it.path != broken.path);
        }
        self.sync()
    }

    pub(super) fn path(&self) -> &Path {
        &self.shared.path
    }

    /// 0 if the disk does not say.
    pub(super) fn free_bytes(&self) -> u64 {
        self.disk().free_bytes(self.path()).unwrap_or(0)
    }

    /// Sorts one name found at the start.
    fn take_in(&self, name: &str) -> Result<(), SnapshotError> {
        let path = self.shared.path.join(name);
        if name == USED_NAME
            && let Ok(length) = self.disk().open(&path).and_then(|file| file.length())
        {
            self.contents().used = Some(length);
            return Ok(());
        }
        if name.ends_with(TEMPORARY_SUFFIX) {
            return self.disk().remove(&path).map_err(SnapshotError::Disk);
        }
        if name.ends_with(BROKEN_SUFFIX) {
            let reason = String::new();
            self.contents().broken.push(BrokenSnapshot { path, reason });
            return Ok(());
        }
        if self.tables().take_in(name) {
            return Ok(());
        }
        if !name.ends_with(SNAPSHOT_SUFFIX) {
            tracing::warn!(path = %path.display(), "unknown file among the snapshots");
            return Ok(());
        }
        let reason = match self.read_listing(&path) {
            Ok((info, manifest)) => {
                if name == file_name(info.meta.index, info.meta.term) {
                    self.enlist(info, manifest);
                    return Ok(());
                }
                "the file name does not match the snapshot header".to_owned()
            }
            Err(error) if error.is_about_content() => error.to_string(),
            Err(error) => return Err(error),
        };
        let broken = self.rename_broken(&path, reason)?;
        self.contents().broken.push(broken);
        Ok(())
    }

    fn rename_broken(&self, path: &Path, reason: String) -> Result<BrokenSnapshot, SnapshotError> {
        let mut name = path.to_owned().into_os_string();
        name.push(BROKEN_SUFFIX);
        let broken = PathBuf::from(name);
        tracing::error!(path = %broken.display(), reason, "quarantined a corrupt snapshot");
        let renamed = self.disk().rename(path, &broken);
        renamed.map_err(SnapshotError::Disk)?;
        Ok(BrokenSnapshot {
            path: broken,
            reason,
        })
    }

    fn enlist(&self, info: SnapshotInfo, manifest: Option<Arc<Manifest>>) {
        let place = |info: &SnapshotInfo| (info.meta.index, info.meta.term);
        let snapshots = &mut self.contents().snapshots;
        let position = snapshots.partition_point(|other| place(&other.info) < place(&info));
        match snapshots.get_mut(position) {
            // Whoever opened this name since it was replaced has the same hold.
            Some(other) if place(&other.info) == place(&info) => {
                (other.info, other.manifest) = (info, manifest);
            }
            _ => {
                let hold = Hold::default();
                snapshots.insert(
                    position,
                    Listed {
                        info,
                        hold,
                        manifest,
                    },
                );
            }
        }
    }

    /// The file of a pruned snapshot, if there is one, or a new one.
    fn used_or_new(&self, purpose: &str) -> Result<TemporaryFile, SnapshotError> {
        let number = self.shared.temporary_count.fetch_add(1, Ordering::Relaxed);
        let name = format!("{purpose}-{number}{TEMPORARY_SUFFIX}");
        let path = self.shared.path.join(name);
        let (disk, used) = (Arc::clone(self.disk()), self.used_path());
        let names = self.names();
        self.contents().begun = Some(path.clone());
        let has_used = self.contents().used.take().is_some();
        if has_used && disk.exists(&used).map_err(SnapshotError::Disk)? {
            // Still locked: a prune would keep another under that name.
            return TemporaryFile::over(disk, &used, path);
        }
        drop(names);
        TemporaryFile::create(disk, path)
    }

    fn used_path(&self) -> PathBuf {
        self.shared.path.join(USED_NAME)
    }

    /// As [`Self::open_file`], but presents a manifest as a full snapshot.
    fn open_full(&self, path: &Path) -> Result<(Box<dyn File>, Hold), SnapshotError> {
        match self.manifest(path) {
            Some(manifest) => Ok((Box::new(Export::open(manifest, path)?), Hold::default())),
            None => self.open_file(path),
        }
    }

    /// Opens it, and keeps it from being written over if it is a snapshot.
    pub(super) fn open_file(&self, path: &Path) -> Result<(Box<dyn File>, Hold), SnapshotError> {
        let (_names, contents) = (self.names(), self.contents());
        let mut listed = contents.snapshots.iter();
        let listed = listed.find(|listed| listed.info.path == path);
        let hold = listed.map_or_else(Hold::default, |listed| listed.hold.clone());
        drop(contents);
        // Still locked: it is not pruned between the two.
        let file = self.disk().open(path).map_err(SnapshotError::Disk)?;
        Ok((file, hold))
    }

    fn sync(&self) -> Result<(), SnapshotError> {
        self.disk()
            .sync_dir(&self.shared.path)
            .map_err(SnapshotError::Disk)
    }

    pub(super) fn disk(&self) -> &Arc<dyn Disk> {
        &self.shared.disk
    }

    fn names(&self) -> MutexGuard<'_, ()> {
        (self.shared.names.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Every change to the lists is one step, so a panic elsewhere while the
    /// lock was held left them whole.
    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.shared
            .contents
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Hold {
    /// Whether nobody else has it.
    fn is_last(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}

/// The bytes of a snapshot file, for another node.
pub struct SnapshotBytes {
    file: Box<dyn File>,
    length: u64,
    _hold: Hold,
}

impl SnapshotBytes {
    /// Up to `limit` bytes from `offset` on; none at the end.
    ///
    /// # Errors
    /// The disk failed.
    pub fn read(&self, offset: u64, limit: usize) -> Result<Vec<u8>, SnapshotError> {
        let left = self.length.saturating_sub(offset);
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(limit);
        let mut bytes = vec![0; length];
        if !bytes.is_empty() {
            self.file
                .read_at(offset, &mut bytes)
                .map_err(SnapshotError::Disk)?;
        }
        Ok(bytes)
    }
}

fn check_entries((_, manifest): &Listing) -> Result<(), SnapshotError> {
    manifest.as_ref().map_or(Ok(()), |it| it.check_entries())
}

/// Padded, so that names sort as positions do.
fn file_name(index: LogIndex, term: Term) -> String {
    format!("snap-{:020}-{:020}{SNAPSHOT_SUFFIX}", index.0, term.0)
}

const SNAPSHOT_SUFFIX: &str = ".snap";
const TEMPORARY_SUFFIX: &str = ".tmp";
const BROKEN_SUFFIX: &str = ".broken";
/// The file of a pruned snapshot, to be written over.
const USED_NAME: &str = "used.tmp";
/// It is kept only if so many more fit on the disk.
const ROOM: u64 = 4;
