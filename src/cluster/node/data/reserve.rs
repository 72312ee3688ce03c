//! A file that only holds disk space. If another program fills the disk, compaction deletes
//! it to write the snapshot of a state that clean-up has made small.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, DiskResult};

const FILE_NAME: &str = "compaction.reserve";
const BYTES_MAX: u64 = 4 << 20;

/// The reserve of one data directory. Its contents mean nothing, so it is never synced.
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    bytes: u64,
    is_kept: bool,
}

impl Reserve {
    pub fn new(disk: Arc<dyn Disk>, directory: &Path, segment_bytes: u64) -> Self {
        Self {
            disk,
            path: directory.join(FILE_NAME),
            bytes: segment_bytes.min(BYTES_MAX),
            is_kept: false,
        }
    }

    /// The space that [`Self::release`] would free.
    pub fn held_bytes(&self) -> u64 {
        let length = self.disk.open(&self.path).and_then(|file| file.length());
        length.unwrap_or(0)
    }

    /// Creates the file if it is missing and the disk has plenty of space.
    pub fn keep(&mut self, free_bytes: u64) {
        if self.is_kept || free_bytes / 8 < self.bytes {
            return;
        }
        self.is_kept = true;
        if self.held_bytes() < self.bytes
            && let Err(error) = self.create()
        {
            tracing::warn!(%error, "failed to reserve disk space for compaction");
        }
    }

    pub fn release(&mut self) {
        self.is_kept = false;
        // It may be gone already.
        let _ = self.disk.remove(&self.path);
    }

    fn create(&self) -> DiskResult<()> {
        let _ = self.disk.remove(&self.path);
        let mut file = self.disk.create(&self.path)?;
        if !file.allocate(self.bytes)? {
            let length = usize::try_from(self.bytes).expect("at most BYTES_MAX");
            file.write_at(0, &vec![0; length])?;
        }
        Ok(())
    }
}
