//! Gives a copy that is started for a drill an identity of its own, so that it and its original
//! refuse each other in the handshake. `docs/internals/outside.md` has the reasons.

use std::path::Path;

use holdfast_node::directory::identity::{read_file, replace_file};
use serde::{Deserialize, Serialize};

use crate::disk::Disk;

const FILE_NAME: &str = "fork.json";
const FILE_BYTES_MAX: u64 = 1 << 10;

/// A directory without the file has the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fork {
    /// How often the cluster's ancestors were copied for a drill.
    pub(crate) number: u32,
    /// The node has `drill = true`, and `number` accounts for that.
    pub(crate) is_drill: bool,
}

impl Fork {
    /// The fork of a node that starts now, with or without `drill = true`.
    ///
    /// A new fork is not stored yet, so a member that got the setting by mistake, and therefore
    /// found no leader, returns to its cluster without it.
    pub(crate) fn at_start(
        (disk, directory): (&dyn Disk, &Path),
        has_cluster: bool,
        is_drill: bool,
    ) -> Result<Self, String> {
        let stored = Self::read(disk, directory)?;
        let is_copy = has_cluster && is_drill && !stored.is_drill;
        let number = match has_cluster {
            true => stored.number.wrapping_add(is_copy.into()),
            false => 0,
        };
        let fork = Self { number, is_drill };
        if !is_copy {
            fork.store(disk, directory)?;
        }
        Ok(fork)
    }

    pub(crate) fn store(self, disk: &dyn Disk, directory: &Path) -> Result<(), String> {
        if Self::read(disk, directory)? == self {
            return Ok(());
        }
        let json = serde_json::to_vec(&self).expect("plain fields always encode");
        replace_file(disk, directory, FILE_NAME, &json)
            .map_err(|error| format!("failed to write {FILE_NAME}: {error}"))
    }

    fn read(disk: &dyn Disk, directory: &Path) -> Result<Self, String> {
        let path = directory.join(FILE_NAME);
        let failed = |error: &dyn ToString| {
            let (path, error) = (path.display(), error.to_string());
            format!("failed to read {path}: {error}. Copy that file from another member")
        };
        if !disk.exists(&path).map_err(|it| failed(&it))? {
            return Ok(Self::default());
        }
        let bytes = read_file(disk, &path, FILE_BYTES_MAX).map_err(|it| failed(&it))?;
        serde_json::from_slice(&bytes.map_err(|it| failed(&it))?).map_err(|it| failed(&it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn each_copy_of_a_live_cluster_begins_a_fork_and_keeps_it_once_it_is_stored() {
        let (disk, path) = (MemoryDisk::new(), Path::new("/data"));
        disk.create_dir_all(path).unwrap();
        let start = |has_cluster, is_drill| Fork::at_start((&disk, path), has_cluster, is_drill);
        let numbers = |starts: &[bool]| {
            Vec::from_iter(starts.iter().map(|it| start(true, *it).unwrap().number))
        };
        // A node that founds or joins a cluster with the setting is no copy.
        assert_eq!(start(false, true).unwrap().number, 0);
        assert_eq!(numbers(&[true, false, true, true, false]), [0, 0, 1, 1, 0]);
        start(true, true).unwrap().store(&disk, path).unwrap();
        assert_eq!(numbers(&[true, false, false, true]), [1, 1, 1, 2]);
        replace_file(&disk, path, FILE_NAME, b"{").unwrap();
        assert!(start(true, false).unwrap_err().contains("fork.json"));
    }
}
