//! `log_file`: a copy of the log, rotated by size and age.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::config::LogFileConfig;

/// The active log file. Each write must be one whole record.
pub(super) struct LogFile {
    config: LogFileConfig,
    file: File,
    bytes: u64,
    opened: Instant,
}

impl LogFile {
    pub(super) fn open(mut config: LogFileConfig) -> io::Result<Self> {
        if config.path.is_dir() {
            config.path.push("holdfast.log");
        }
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o640)
            .open(&config.path)?;
        Ok(Self {
            bytes: file.metadata()?.len(),
            opened: Instant::now(),
            file,
            config,
        })
    }

    /// Renames `NAME.EXT` to `NAME-<Unix nanoseconds>.EXT` and starts a new file.
    fn rotate(&mut self) -> io::Result<()> {
        let path = std::path::absolute(&self.config.path)?;
        let prefix = format!("{}-", path.file_stem().unwrap_or_default().display());
        let suffix = format!(".{}", path.extension().unwrap_or("log".as_ref()).display());
        // The path may be a device or link such as /dev/stdout, or already be gone.
        if fs::symlink_metadata(&path).is_ok_and(|file| file.is_file()) {
            let now = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            let name = format!("{prefix}{:019}{suffix}", now.as_nanos());
            fs::rename(&path, path.with_file_name(name))?;
        }
        *self = Self::open(self.config.clone())?;
        match (path.parent(), self.config.archives_max) {
            (Some(directory), Some(kept)) => prune(directory, &prefix, &suffix, kept),
            _ => Ok(()),
        }
    }
}

fn prune(directory: &Path, prefix: &str, suffix: &str, kept: usize) -> io::Result<()> {
    let archive = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let time = name.to_str()?.strip_prefix(prefix)?.strip_suffix(suffix)?;
        // `node-2.log` belongs to another server.
        (time.len() == 19 && time.parse::<u64>().is_ok()).then(|| entry.path())
    };
    let mut archives: Vec<_> = fs::read_dir(directory)?
        .flatten()
        .filter_map(archive)
        .collect();
    archives.sort();
    archives
        .iter()
        .rev()
        .skip(kept)
        .try_for_each(fs::remove_file)
}

impl Write for LogFile {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let mut rotated = Ok(());
        if self.config.bytes_max <= self.bytes || self.config.age_max <= self.opened.elapsed() {
            rotated = self.rotate();
            // After a failure, keep the current file until the next rotation is due.
            (self.bytes, self.opened) = (0, Instant::now());
        }
        self.file.write_all(record)?;
        self.bytes += record.len() as u64;
        rotated.map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
