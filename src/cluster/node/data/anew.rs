//! A member that was removed joins again: its directory is set aside, and a
//! new life begins in its place.
//!
//! ```text
//! <path>/removed/<incarnation>/{wal,snapshots,raft}/…, peers.json, node.json
//! ```
//! `node.json` goes last: until then the directory says that it was removed,
//! and what was begun is finished when it is opened next. Nothing is deleted,
//! ever, and nothing that is not the node's own is touched.
//!
//! Why it is safe: only a committed membership that excludes this very
//! incarnation leads here, durably written down before. Such a directory never
//! counts again, with its votes and acknowledgements or without, and no
//! majority needs it; the new life has an incarnation of its own (D-008).

use std::path::{Path, PathBuf};

use holdfast_node::directory::error::NodeError;
use holdfast_node::directory::identity::{self, DirectoryIdentity};
use holdfast_node::directory::{SNAPSHOT_FOLDER, WAL_FOLDER, survivors, witness_file};

use crate::disk::{Disk, DiskResult};

/// Where former lives are kept.
const REMOVED_FOLDER: &str = "removed";

/// Finishes what a crash interrupted.
pub(crate) fn finish_setting_aside(disk: &dyn Disk, directory: &Path) -> Result<(), NodeError> {
    let Some(identity) = DirectoryIdentity::read(disk, directory)? else {
        return Ok(());
    };
    let aside = place_of(directory, &identity);
    if identity.removed_at.is_some() && disk.exists(&aside).map_err(NodeError::Directory)? {
        set_aside(disk, directory)?;
    }
    Ok(())
}

/// Moves a removed member's files; says where to. `None`: there are none.
pub(crate) fn set_aside(disk: &dyn Disk, directory: &Path) -> Result<Option<PathBuf>, NodeError> {
    let Some(identity) = DirectoryIdentity::read(disk, directory)? else {
        return Ok(None);
    };
    assert!(identity.removed_at.is_some(), "only a removed member's");
    let aside = place_of(directory, &identity);
    move_files(disk, directory, &aside).map_err(NodeError::Directory)?;
    Ok(Some(aside))
}

fn place_of(directory: &Path, identity: &DirectoryIdentity) -> PathBuf {
    let life = format!("{:016x}", identity.incarnation.0);
    directory.join(REMOVED_FOLDER).join(life)
}

fn move_files(disk: &dyn Disk, directory: &Path, aside: &Path) -> DiskResult<()> {
    disk.create_dir_all(aside)?;
    for folder in [WAL_FOLDER, SNAPSHOT_FOLDER, survivors::FOLDER] {
        let (from, to) = (directory.join(folder), aside.join(folder));
        if !disk.exists(&from)? {
            continue;
        }
        disk.create_dir_all(&to)?;
        for name in disk.list(&from)? {
            disk.rename(&from.join(&name), &to.join(&name))?;
        }
        disk.sync_dir(&to)?;
        disk.sync_dir(&from)?;
    }
    for name in [witness_file::FILE_NAME, identity::FILE_NAME] {
        let from = directory.join(name);
        if disk.exists(&from)? {
            disk.rename(&from, &aside.join(name))?;
            disk.sync_dir(aside)?;
            disk.sync_dir(directory)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Fate, File, MemoryDisk};
    use crate::types::LogIndex;

    const FILES: [&str; 4] = ["wal/1", "wal/2", "snapshots/3", "peers.json"];

    fn removed_member(disk: &MemoryDisk, directory: &Path) -> DirectoryIdentity {
        for folder in ["wal", "snapshots"] {
            disk.create_dir_all(&directory.join(folder))
                .expect("a folder");
        }
        for name in FILES {
            let mut file = disk.create(&directory.join(name)).expect("a file");
            file.write_at(0, name.as_bytes()).expect("written");
            file.sync().expect("durable");
        }
        for folder in ["wal", "snapshots", ""] {
            disk.sync_dir(&directory.join(folder)).expect("durable");
        }
        let node = DirectoryIdentity::open_or_create(disk, directory, "n1").expect("created");
        node.mark_removed(disk, directory, LogIndex(9))
            .expect("marked");
        node
    }

    fn read(disk: &dyn Disk, path: &Path) -> Vec<u8> {
        let file: Box<dyn File> = disk.open(path).expect("it is there");
        let mut bytes = vec![0; usize::try_from(file.length().expect("a length")).expect("small")];
        file.read_at(0, &mut bytes).expect("read");
        bytes
    }

    /// The power fails at every operation; afterwards the directory is opened.
    #[test]
    fn every_file_is_kept_aside_whatever_crash_comes_between() {
        let directory = Path::new("/data");
        for call in 0.. {
            let disk = MemoryDisk::new();
            disk.create_dir_all(directory).expect("a folder");
            let former = removed_member(&disk, directory);
            disk.power_off_at(disk.calls() + call);
            let finished = set_aside(&disk, directory).is_ok();
            let disk = disk.crash(|_| Fate::Lost);
            finish_setting_aside(&disk, directory).expect("finished");
            let place = place_of(directory, &former);
            let begun = disk.exists(&place).expect("looked up");
            let kept = if begun { place } else { directory.to_owned() };
            for name in FILES {
                assert_eq!(read(&disk, &kept.join(name)), name.as_bytes(), "{call}");
            }
            let next = DirectoryIdentity::open_or_create(&disk, directory, "n1").expect("opened");
            assert_eq!(next.incarnation != former.incarnation, begun, "{call}");
            assert_eq!(next.removed_at.is_none(), begun, "{call}");
            if finished {
                assert!(begun && 10 < call);
                return;
            }
        }
    }
}
