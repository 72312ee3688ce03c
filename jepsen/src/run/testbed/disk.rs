//! A disk that can lose power. Needs root.
//!
//! The node's ext4 lives in an image on a second file system. Freezing that outer one stops
//! the device between two blocks: no fsync returns any more, and a copy of the image holds
//! exactly what a power failure would leave.

use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::directory::Directory;
use crate::loop_disk::{Frozen, LoopDisk};

/// The images are sparse.
const DISK_BYTES: u64 = 2 << 30;
/// The device takes one block at a time, so that longer writes can tear.
const REQUEST_KIB: u32 = 4;

/// One node's disk.
pub struct Disk {
    // Declared first, so it is unmounted first.
    pub file_system: LoopDisk,
    device: LoopDisk,
    copy: PathBuf,
}

impl Disk {
    /// Fails if this machine cannot provide disks.
    pub fn probe() -> anyhow::Result<()> {
        const NEEDS: &str = "it needs root, loop devices and mkfs.ext4";
        anyhow::ensure!(rustix::process::geteuid().is_root(), NEEDS);
        let directory = Directory::create(false)?;
        LoopDisk::create(directory.path(), "probe", 8 << 20)
            .map(drop)
            .context(NEEDS)
    }

    pub(super) fn create(parent: &Path, name: &str) -> anyhow::Result<Self> {
        let device = LoopDisk::create(parent, name, 2 * DISK_BYTES)?;
        let file_system = LoopDisk::create(device.path(), "inner", DISK_BYTES)?;
        file_system.limit_requests(REQUEST_KIB)?;
        Ok(Self {
            file_system,
            device,
            copy: parent.join(format!("{name}.copy")),
        })
    }

    /// Stops the device. Writes still reach the page cache.
    pub fn stop_device(&self) -> anyhow::Result<Frozen> {
        self.device.freeze()
    }

    /// Saves what the stopped device holds, and then lets it continue.
    pub fn save(&self, _stopped: Frozen) -> anyhow::Result<()> {
        self.file_system.copy_to(&self.copy)
    }

    /// Discards everything since [`Disk::save`]. The node must be gone.
    pub fn roll_back(&self) -> anyhow::Result<()> {
        self.file_system.replace_by(&self.copy)?;
        self.file_system.limit_requests(REQUEST_KIB)
    }
}
