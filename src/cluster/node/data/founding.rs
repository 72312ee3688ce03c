//! A new cluster of this node alone, whose state is an archive's.
//!
//! `node.json` says `founding` from before there is a log until the state is
//! durable. A directory that still says so when it is opened is emptied: its
//! cluster had one member, which never spoke to anybody and was never unsealed,
//! so nothing that counts is lost.

use std::path::Path;

use holdfast_node::directory::error::NodeError;
use holdfast_node::directory::identity::{self, DirectoryIdentity};
use holdfast_node::directory::{SNAPSHOT_FOLDER, WAL_FOLDER, witness_file};

use crate::disk::{Disk, DiskResult};

/// Deletes what was left of founding a cluster, `node.json` last.
pub(crate) fn clear_unfinished(disk: &dyn Disk, directory: &Path) -> Result<(), NodeError> {
    let identity = DirectoryIdentity::read(disk, directory)?;
    if identity.is_some_and(|identity| identity.founding) {
        tracing::warn!("discarded an incomplete bootstrap from a snapshot");
        clear(disk, directory).map_err(NodeError::Directory)?;
    }
    Ok(())
}

fn clear(disk: &dyn Disk, directory: &Path) -> DiskResult<()> {
    for folder in [WAL_FOLDER, SNAPSHOT_FOLDER] {
        let folder = directory.join(folder);
        if !disk.exists(&folder)? {
            continue;
        }
        for name in disk.list(&folder)? {
            disk.remove(&folder.join(&name))?;
        }
        disk.sync_dir(&folder)?;
    }
    for name in [witness_file::FILE_NAME, identity::FILE_NAME] {
        let path = directory.join(name);
        if disk.exists(&path)? {
            disk.remove(&path)?;
            disk.sync_dir(directory)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Fate, MemoryDisk};

    const FILES: [&str; 3] = ["wal/1", "wal/2", "snapshots/3"];

    fn half_founded(disk: &MemoryDisk, directory: &Path) -> DirectoryIdentity {
        let node = DirectoryIdentity::open_or_create(disk, directory, "n1").expect("created");
        node.mark_founding(disk, directory, true).expect("marked");
        for folder in ["wal", "snapshots"] {
            disk.create_dir_all(&directory.join(folder))
                .expect("a folder");
        }
        for name in FILES {
            let mut file = disk.create(&directory.join(name)).expect("a file");
            file.sync().expect("durable");
        }
        for folder in ["wal", "snapshots"] {
            disk.sync_dir(&directory.join(folder)).expect("durable");
        }
        node
    }

    /// The power fails at every operation; afterwards the directory is opened.
    #[test]
    fn nothing_is_left_of_a_half_founded_cluster_whatever_crash_comes_between() {
        let directory = Path::new("/data");
        for call in 0.. {
            let disk = MemoryDisk::new();
            disk.create_dir_all(directory).expect("a folder");
            let former = half_founded(&disk, directory);
            disk.power_off_at(disk.calls() + call);
            let finished = clear_unfinished(&disk, directory).is_ok();
            let disk = disk.crash(|_| Fate::Lost);
            clear_unfinished(&disk, directory).expect("finished");
            for name in FILES {
                let is_there = disk.exists(&directory.join(name)).expect("looked up");
                assert!(!is_there, "{name} after {call}");
            }
            let next = DirectoryIdentity::open_or_create(&disk, directory, "n1").expect("opened");
            assert!(!next.founding && next.incarnation != former.incarnation);
            if finished {
                assert!(5 < call);
                return;
            }
        }
    }

    #[test]
    fn cluster_that_was_founded_stays() {
        let (disk, directory) = (MemoryDisk::new(), Path::new("/data"));
        disk.create_dir_all(directory).expect("a folder");
        let node = half_founded(&disk, directory);
        node.mark_founding(&disk, directory, false).expect("marked");
        clear_unfinished(&disk, directory).expect("looked at");
        for name in FILES {
            assert!(disk.exists(&directory.join(name)).expect("looked up"));
        }
    }
}
