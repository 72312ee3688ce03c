//! A file that only holds disk space. If the disk fills up, compaction shrinks it to write
//! the snapshots of a state that clean-up has made small.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_formats::error::chain;

use super::sizing::SEGMENT_BYTES_MIN;
use crate::disk::{Disk, DiskResult};

const FILE_NAME: &str = "compaction.reserve";
/// Held on top of one log segment: enough for two snapshots of an emptied state.
const EXTRA_BYTES: u64 = 256 << 10;

/// The file's contents mean nothing, so it is never synced.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The length of the shortest log segment.
    segment_bytes: u64,
    is_kept: bool,
}

impl Reserve {
    pub fn new(disk: Arc<dyn Disk>, directory: &Path, segment_bytes: u64) -> Self {
        Self {
            disk,
            path: directory.join(FILE_NAME),
            segment_bytes: segment_bytes.min(SEGMENT_BYTES_MIN),
            is_kept: false,
        }
    }

    /// The space that the reserve offers to snapshots of `bytes`. Large ones get none: the log
    /// could take a segment out of their space, and leave nothing for an emptied state.
    pub fn offer(&self, bytes: u64) -> u64 {
        let held = self.held_bytes().filter(|_| bytes < self.segment_bytes);
        held.unwrap_or(0)
    }

    /// Creates the file if the disk has plenty of space. Refills an existing one sooner.
    pub fn keep(&mut self, free_bytes: u64) {
        if self.is_kept {
            return;
        }
        let (held, bytes) = (self.held_bytes(), self.segment_bytes + EXTRA_BYTES);
        let is_wanted = held.is_some() || 8 * self.segment_bytes <= free_bytes;
        self.is_kept = is_wanted && 2 * bytes <= free_bytes;
        if self.is_kept
            && held < Some(bytes)
            && let Err(error) = self.create(bytes)
        {
            tracing::warn!(
                error = chain(&error),
                "failed to reserve disk space for compaction"
            );
        }
    }

    /// Frees all but `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        self.is_kept = false;
        // Some file systems free nothing of a truncated extent. A failure only frees more.
        let _ = self.create(bytes);
    }

    fn held_bytes(&self) -> Option<u64> {
        self.disk.open(&self.path).ok()?.length().ok()
    }

    fn create(&self, bytes: u64) -> DiskResult<()> {
        let _ = self.disk.remove(&self.path);
        let mut file = self.disk.create(&self.path)?;
        if !file.allocate(bytes)? {
            let length = usize::try_from(bytes).expect("a few megabytes");
            file.write_at(0, &vec![0; length])?;
        }
        Ok(())
    }
}
