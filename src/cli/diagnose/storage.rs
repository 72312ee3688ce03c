//! Checks the data directory: access, free space and fsync latency.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Access, access, statfs, statvfs};

use super::{Report, forbid_mode};
use crate::cli::snapshot::readable_bytes;
use crate::config::{Config, SharedStorageConfig};

/// The size of a full WAL.
const FREE_BYTES_MIN: u64 = 750_000_000;
const SYNC_COUNT: usize = 32;
const SYNC_MEDIAN_MAX: Duration = Duration::from_millis(10);
const SYNC_SLOWEST_MAX: Duration = Duration::from_millis(250);
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

pub(super) fn check_access(report: &mut Report, config: &Config) {
    for directory in directories(config) {
        let (shown, existing) = (directory.display(), nearest(directory));
        let denied = match existing == directory {
            true => first_denied(directory, 2),
            false => first_denied(existing, 0),
        };
        match denied {
            _ if !existing.is_dir() => report.fail(
                format!("{} is not a directory", existing.display()),
                "change the storage path",
            ),
            Some(path) => report.fail(
                format!("this user cannot read and write {}", path.display()),
                format!(
                    "create {shown} if needed, and give it to the server's user with `chown -R`"
                ),
            ),
            None if existing == directory => report.pass(format!("{shown} is writable")),
            None => report.pass(format!("{shown} can be created")),
        }
        forbid_mode(report, directory, 0o002, "writable by every user", "o-w");
    }
}

pub(super) fn check_disk(report: &mut Report, config: &Config) {
    for directory in directories(config) {
        let (shown, existing) = (directory.display(), nearest(directory));
        if statfs(existing).is_ok_and(|system| system.f_type == TMPFS_MAGIC) {
            report.warn(
                format!("{shown} is on tmpfs and is lost at reboot"),
                "move it to a disk",
            );
        }
        if let Ok(system) = statvfs(existing) {
            let free = system.f_bavail.saturating_mul(system.f_frsize);
            let message = format!("{shown} has {} free", readable_bytes(free));
            match free < FREE_BYTES_MIN {
                true => report.warn(message, "provide three times the state plus 750 MB"),
                false => report.pass(message),
            }
        }
        match sync_times(existing) {
            Ok((median, slowest)) => {
                let message = format!(
                    "fsync takes {median:.1?} (median of {SYNC_COUNT}), at most {slowest:.1?}"
                );
                match SYNC_MEDIAN_MAX < median || SYNC_SLOWEST_MAX < slowest {
                    true => report.warn(
                        message,
                        "every write waits for it: use a local SSD that other services do not load",
                    ),
                    false => report.pass(message),
                }
            }
            Err(error) => report.fail(
                format!("cannot write and fsync in {}: {error}", existing.display()),
                "check the directory's owner, free space and mount options",
            ),
        }
    }
}

fn directories(config: &Config) -> impl Iterator<Item = &Path> {
    let file = match &config.shared {
        Some(SharedStorageConfig::File(path)) => Some(path.as_path()),
        _ => None,
    };
    config.storage.path.as_deref().into_iter().chain(file)
}

/// The path itself, or the ancestor in which the server would create it.
fn nearest(path: &Path) -> &Path {
    path.ancestors()
        .find(|path| path.exists())
        .unwrap_or(Path::new("."))
}

/// Finds, for example, files left by a server that once ran as root.
fn first_denied(path: &Path, depth: usize) -> Option<PathBuf> {
    if access(path, Access::READ_OK | Access::WRITE_OK).is_err() {
        return path.exists().then(|| path.to_owned());
    }
    let depth = depth.checked_sub(1)?;
    let entries = path.read_dir().ok()?.flatten();
    let mut entries = entries.filter(|entry| entry.file_name() != "lost+found");
    entries.find_map(|entry| first_denied(&entry.path(), depth))
}

/// The median and the longest time of small synchronous appends to an unnamed file.
fn sync_times(directory: &Path) -> io::Result<(Duration, Duration)> {
    let mut file = tempfile::tempfile_in(directory)?;
    let mut times = [Duration::ZERO; SYNC_COUNT];
    for time in &mut times {
        let start = Instant::now();
        file.write_all(&[0xa5; 4096])?;
        file.sync_data()?;
        *time = start.elapsed();
    }
    times.sort();
    Ok((times[SYNC_COUNT / 2], times[SYNC_COUNT - 1]))
}
