//! The folder that all schedules of a walk write to, and what can happen to it.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// How far `jump-clock` sets a clock ahead.
/// Longer than a CRL lives, and than a certificate with its safety buffer.
pub const CLOCK_JUMP: Duration = Duration::from_hours(7 * 24);

/// A link to a folder, which stands in for a mount point.
pub struct Destination {
    pub path: PathBuf,
    has_lost_files: Cell<bool>,
}

pub struct File {
    pub written: SystemTime,
    pub path: PathBuf,
    pub bytes: u64,
}

impl File {
    pub fn name(&self) -> String {
        self.path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    }
}

/// In virtual time, a file has the date of its writer's clock, which may have jumped.
fn without_jump(modified: SystemTime) -> SystemTime {
    match SystemTime::now() + CLOCK_JUMP / 2 < modified {
        true => modified - CLOCK_JUMP,
        false => modified,
    }
}

impl Destination {
    pub fn create(parent: &Path) -> anyhow::Result<Self> {
        let destination = Self {
            path: std::path::absolute(parent)?.join("backups"),
            has_lost_files: Cell::new(false),
        };
        destination.mount().map(|()| destination)
    }

    pub fn has_lost_files(&self) -> bool {
        self.has_lost_files.get()
    }

    /// The files whose names end in one of `suffixes`, in all subfolders, the oldest first.
    pub fn files(&self, suffixes: &[&str]) -> Vec<File> {
        let (mut files, mut folders) = (Vec::new(), vec![self.path.clone()]);
        while let Some(folder) = folders.pop() {
            // Retention may delete any entry meanwhile.
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let (path, name) = (entry.path(), entry.file_name());
                match entry.metadata() {
                    Ok(metadata) if metadata.is_dir() => folders.push(path),
                    Ok(metadata)
                        if suffixes
                            .iter()
                            .any(|it| name.to_string_lossy().ends_with(it)) =>
                    {
                        let bytes = metadata.len();
                        files.extend(metadata.modified().map(|written| File {
                            written: without_jump(written),
                            path,
                            bytes,
                        }));
                    }
                    _ => {}
                }
            }
        }
        files.sort_by_key(|file| file.written);
        files
    }

    pub fn mount(&self) -> anyhow::Result<()> {
        let volume = self.path.with_extension("volume");
        fs::create_dir_all(&volume)?;
        self.link(&self.path, &volume)
    }

    /// Leaves an empty mount point. The next mount hides what the nodes write there.
    pub fn unmount(&self) -> anyhow::Result<()> {
        self.has_lost_files.set(true);
        self.link(&self.path, &self.new_folder()?)
    }

    pub fn lose(&self, file: &File) {
        self.has_lost_files.set(true);
        // Retention may have been first.
        let _ = fs::remove_file(&file.path);
    }

    /// Runs `work` while `files` can be listed but not read, as in cold storage.
    pub async fn while_cold<T>(
        &self,
        files: &[File],
        work: impl Future<Output = T>,
    ) -> anyhow::Result<T> {
        let (folder, mut frozen) = (self.new_folder()?, Vec::new());
        for (number, file) in files.iter().enumerate() {
            let original = folder.join(number.to_string());
            if fs::hard_link(&file.path, &original).is_ok() {
                // Permissions do not stop root, but nobody can read a folder as a file.
                self.link(&file.path, &folder)?;
                frozen.push((original, &file.path));
            }
        }
        let outcome = work.await;
        for (original, path) in frozen.into_iter().filter(|(_, path)| path.is_symlink()) {
            fs::rename(original, path)?;
        }
        Ok(outcome)
    }

    fn new_folder(&self) -> anyhow::Result<PathBuf> {
        Ok(tempfile::tempdir_in(self.path.with_file_name(""))?.keep())
    }

    /// Replaces `path` atomically.
    fn link(&self, path: &Path, target: &Path) -> anyhow::Result<()> {
        let link = self.path.with_extension("link");
        symlink(target, &link)?;
        Ok(fs::rename(link, path)?)
    }
}
