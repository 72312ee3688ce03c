//! Frees a large deleted file in steps. On a file system with `discard`, freeing a gigabyte at once
//! blocks the device, and so the WAL, for up to a second.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const STEP_BYTES: u64 = 8 << 20;
const PAUSE: Duration = Duration::from_millis(40);
/// Smaller files are freed at once.
pub(super) const GRADUAL_BYTES_MIN: u64 = 8 * STEP_BYTES;

/// Closes a deleted file in the background. After any failure, the system frees the rest at once.
pub(super) fn free_gradually(file: File) {
    let thread = std::thread::Builder::new().name("freeing".into());
    let _ = thread.spawn(move || shrink(&file));
}

fn shrink(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    // A hard link or an open descriptor may be someone's backup.
    if metadata.nlink() != 0 || is_open_elsewhere(file) {
        return Ok(());
    }
    for step in (0..metadata.len().div_ceil(STEP_BYTES)).rev() {
        file.set_len(step * STEP_BYTES)?;
        file.sync_all()?;
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// The kernel grants a write lease only while no other descriptor or map refers to the file.
fn is_open_elsewhere(file: &File) -> bool {
    // SAFETY: the descriptor is open, and this command takes no pointer.
    let lease =
        |kind: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) };
    lease(libc::F_WRLCK) != 0 || lease(libc::F_UNLCK) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_nobody_else_has_is_shrunk() {
        let folder = tempfile::tempdir().unwrap();
        let (path, link) = (folder.path().join("table"), folder.path().join("link"));
        let file = File::create_new(&path).unwrap();
        file.set_len(2 * STEP_BYTES + 1).unwrap();
        let is_kept = || {
            shrink(&file).unwrap();
            file.metadata().unwrap().len() != 0
        };
        std::fs::rename(&path, &link).unwrap();
        assert!(is_kept());
        let reader = File::open(&link).unwrap();
        std::fs::remove_file(&link).unwrap();
        assert!(is_kept());
        let map = memmap2::MmapOptions::new()
            .map_raw_read_only(&reader)
            .unwrap();
        drop(reader);
        assert!(is_kept());
        drop(map);
        assert!(!is_kept());
    }
}
